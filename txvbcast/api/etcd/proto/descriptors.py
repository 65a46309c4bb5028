"""Build message classes from ``descriptors.binpb``, which is compiled from the ``.proto`` files of this package.

The classes use a private descriptor pool, so they do not conflict with etcd's generated classes in the same process.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper
from google.protobuf.message_factory import GetMessageClass

DESCRIPTOR_SET: Final = Path(__file__).with_name("descriptors.binpb")


def files() -> Sequence[FileDescriptorProto]:
    """Return the descriptors of the ``.proto`` files. Each comes after the files that it imports."""
    return FileDescriptorSet.FromString(DESCRIPTOR_SET.read_bytes()).file


def definitions() -> Iterator[tuple[str, object]]:
    """Yield each message class, and each top-level enum and its values, by unqualified name."""
    pool = DescriptorPool()
    for file in files():
        pool.Add(file)
        for message in file.message_type:
            yield message.name, GetMessageClass(pool.FindMessageTypeByName(f"{file.package}.{message.name}"))
        for enum in file.enum_type:
            yield enum.name, EnumTypeWrapper(pool.FindEnumTypeByName(f"{file.package}.{enum.name}"))
            yield from ((value.name, value.number) for value in enum.value)
