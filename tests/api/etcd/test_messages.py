"""The messages of etcd's API: what they are, against what etcd's own program says they are."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError
from twisted.trial.unittest import TestCase

from tests.tiers import extended
from txvbcast.api.etcd.proto import messages
from txvbcast.api.etcd.proto.messages import (
    Compare,
    KeyValue,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    WatchCreateRequest,
)
from txvbcast.api.etcd.proto.services import STREAMING, UNARY, streaming, unary

#: How the program of etcd, as all programs in Go, keeps the descriptors of its messages.
_GZIP_START = b"\x1f\x8b\x08\x00"
_GZIP = 31
_DESCRIPTOR_BYTES_MAX = 1 << 18

#: Later than etcd 3.4, by message.
_LATER_FIELDS = {
    "AuthUserAddRequest": {"hashedPassword"},
    "AuthUserChangePasswordRequest": {"hashedPassword"},
    "HashKVResponse": {"hash_revision"},
    "MemberListRequest": {"linearizable"},
    "SnapshotResponse": {"version"},
    "StatusResponse": {"storageVersion", "dbSizeQuota", "downgradeInfo"},
}

Facts = dict[str, Any]


def etcds_files(program: Path) -> Iterator[FileDescriptorProto]:
    """The descriptors in the program of etcd."""
    data = program.read_bytes()
    for match in re.finditer(re.escape(_GZIP_START), data):
        packed = data[match.start() : match.start() + _DESCRIPTOR_BYTES_MAX]
        try:
            yield FileDescriptorProto.FromString(zlib.decompressobj(_GZIP).decompress(packed))
        except (zlib.error, DecodeError):  # something else that is compressed
            continue


def facts(scope: str, messages: Iterable[DescriptorProto], enums: Iterable[Any]) -> Facts:
    """Fields of messages and values of enumerations, by full name."""
    found: Facts = {f"{scope}.{enum.name}": {value.name: value.number for value in enum.value} for enum in enums}
    for message in messages:
        groups = [group.name for group in message.oneof_decl]
        name = f"{scope}.{message.name}"
        found[name] = {
            field.name: (
                field.number,
                field.type,
                field.type_name,
                field.label,
                groups[field.oneof_index] if field.HasField("oneof_index") else None,
            )
            for field in message.field
        }
        found |= facts(name, message.nested_type, message.enum_type)
    return found


def facts_of_files(files: Iterable[FileDescriptorProto]) -> Facts:
    """All that is in ``files``."""
    found: Facts = {}
    for file in files:
        found |= facts(file.package, file.message_type, file.enum_type)
    return found


@extended
class SchemaTests(TestCase):
    """The table against etcd itself."""

    def setUp(self) -> None:
        program = shutil.which("etcd")
        if program is None:
            self.skipTest("etcd is not installed")
        self.files = list(etcds_files(Path(program)))
        self.ours = facts_of_files(messages.files())

    def test_fields(self) -> None:
        """Every message that etcd 3.4 has too is the same there, but for fields that are later."""
        theirs = facts_of_files(self.files)
        both = self.ours.keys() & theirs.keys()
        self.assertGreater(len(both), 95)
        for name in both:
            later = _LATER_FIELDS.get(name.rpartition(".")[2], set())
            self.assertEqual({key: fact for key, fact in self.ours[name].items() if key not in later}, theirs[name])

    def test_calls(self) -> None:
        """Every call of etcd 3.4 is there, with its messages and its place for JSON."""
        count = 0
        for file in self.files:
            for service in file.service:
                for call in service.method:
                    path = f"/{file.package}.{service.name}/{call.name}"
                    method = (STREAMING if call.client_streaming or call.server_streaming else UNARY)[path]
                    names = f".{method.request.DESCRIPTOR.full_name}", f".{method.response.DESCRIPTOR.full_name}"
                    self.assertEqual(names, (call.input_type, call.output_type))
                    if call.name != "HashKV":  # its place there is that of Hash, which 3.5 corrects
                        self.assertIn(method.json_path.encode(), call.options.SerializeToString())
                    count += 1
        self.assertGreater(count, 45)


class MessagesTests(TestCase):
    """What services make of them."""

    def test_bytes(self) -> None:
        response = RangeResponse(header=ResponseHeader(revision=7), kvs=[KeyValue(key=b"a", value=b"\xff")], count=1)
        data = response.SerializeToString()
        self.assertEqual(data, b"\x0a\x02\x18\x07\x12\x06\x0a\x01a\x2a\x01\xff\x20\x01")
        self.assertEqual(RangeResponse.FromString(data), response)

    def test_one_of(self) -> None:
        self.assertEqual(Compare(mod_revision=0).WhichOneof("target_union"), "mod_revision")
        self.assertIsNone(RequestOp().WhichOneof("request"))

    def test_many_values_of_an_enumeration(self) -> None:
        self.assertEqual(list(WatchCreateRequest.FromString(b"\x2a\x02\x00\x01").filters), [0, 1])

    def test_unknown_name(self) -> None:
        with self.assertRaisesRegex(AttributeError, "no message 'Rang'"):
            _ = messages.Rang

    def test_beside_classes_of_others(self) -> None:
        """A program may have etcd's own descriptors in the default pool, before or after."""
        theirs = (
            "from google.protobuf import descriptor_pool, descriptor_pb2\n"
            "descriptor_pool.Default().Add(descriptor_pb2.FileDescriptorProto(name='kv.proto', package='mvccpb',"
            " message_type=[descriptor_pb2.DescriptorProto(name='KeyValue')]))\n"
        )
        ours = "import txvbcast.api.etcd.proto.messages\n"
        for program in (theirs + ours, ours + theirs):
            subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


class CallsTests(TestCase):
    """Joining calls with what answers them."""

    def test_unary(self) -> None:
        method = unary("/etcdserverpb.KV/Range", lambda request, caller: None)
        self.assertEqual((method.request.__name__, method.json_path), ("RangeRequest", "/v3/kv/range"))
        self.assertIsNone(method.open)

    def test_of_the_other_kind(self) -> None:
        self.assertRaises(KeyError, unary, "/etcdserverpb.Watch/Watch", print)
        self.assertRaises(KeyError, streaming, "/etcdserverpb.KV/Range", print)
