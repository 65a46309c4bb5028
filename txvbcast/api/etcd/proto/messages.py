"""The protobuf message classes of etcd's API: ``from txvbcast.api.etcd.proto.messages import RangeRequest``.

The classes are generated from :mod:`txvbcast.api.etcd.proto.schema` at import time. They use a private descriptor pool,
so they do not conflict with etcd's own generated classes in the same process.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from txvbcast.api.etcd.proto.enums import ENUMS
from txvbcast.api.etcd.proto.schema import MESSAGES

_SCALARS: Final = {
    "bool": FieldDescriptorProto.TYPE_BOOL,
    "bytes": FieldDescriptorProto.TYPE_BYTES,
    "int64": FieldDescriptorProto.TYPE_INT64,
    "string": FieldDescriptorProto.TYPE_STRING,
    "uint32": FieldDescriptorProto.TYPE_UINT32,
    "uint64": FieldDescriptorProto.TYPE_UINT64,
}


def _parsed(table: str) -> dict[str, list[str]]:
    """Parse a schema table into the field definitions of each message, by message name."""
    lines = (line.partition(":") for line in table.splitlines() if line)
    return {name: [field.strip() for field in fields.split(",") if field.strip()] for name, _, fields in lines}


_PACKAGES: Final = {package: _parsed(table) for package, table in MESSAGES.items()}
_MESSAGE_NAMES: Final = {name: f"{package}.{name}" for package, names in _PACKAGES.items() for name in names}
_ENUM_NAMES: Final = {enum.__name__: name for name, enum in ENUMS.items()}


def _add_field(message: DescriptorProto, line: str) -> None:
    path, number, kind = line.split()
    group, _, name = path.rpartition(".")
    field = message.field.add(name=name, number=int(number), label=FieldDescriptorProto.LABEL_OPTIONAL)
    if kind.startswith("*"):
        kind = kind[1:]
        field.label = FieldDescriptorProto.LABEL_REPEATED
    if kind in _SCALARS:
        field.type = _SCALARS[kind]
    elif kind in _MESSAGE_NAMES:
        field.type, field.type_name = FieldDescriptorProto.TYPE_MESSAGE, f".{_MESSAGE_NAMES[kind]}"
    else:
        field.type, field.type_name = FieldDescriptorProto.TYPE_ENUM, f".{_ENUM_NAMES[kind]}"
    if group:
        if not message.oneof_decl:  # no message has more than one oneof
            message.oneof_decl.add(name=group)
        field.oneof_index = 0


def files() -> list[FileDescriptorProto]:
    """Build one file descriptor per package. Each depends on all the preceding ones."""
    files: list[FileDescriptorProto] = []
    scopes: dict[str, FileDescriptorProto | DescriptorProto] = {}
    for package, messages in _PACKAGES.items():
        file = FileDescriptorProto(name=package, package=package, syntax="proto3", dependency=[f.name for f in files])
        files.append(file)
        scopes[package] = file
        for name, fields in messages.items():
            message = scopes[f"{package}.{name}"] = file.message_type.add(name=name)
            for field in fields:
                _add_field(message, field)
    for full_name, enum in ENUMS.items():
        scope, _, name = full_name.rpartition(".")
        values = scopes[scope].enum_type.add(name=name).value
        for member in enum:
            values.add(name=member.name, number=member.value)
    return files


def _classes() -> dict[str, Any]:
    pool = DescriptorPool()
    for file in files():
        pool.Add(file)
    return {name: GetMessageClass(pool.FindMessageTypeByName(full_name)) for name, full_name in _MESSAGE_NAMES.items()}


_CLASSES: Final = _classes()


def __getattr__(name: str) -> Any:
    """Return the message class called ``name``."""
    try:
        return _CLASSES[name]
    except KeyError:
        raise AttributeError(f"etcd's API has no message {name!r} in txvbcast/api/etcd/proto/schema.py") from None
