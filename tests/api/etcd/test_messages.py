"""Tests of the protobuf schema, including a comparison with the descriptors embedded in the etcd binary."""

import re
import subprocess
import sys
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError
from twisted.trial.unittest import TestCase

from tests.patience import WAIT_S
from tests.tiers import extended
from tests.tools import tool
from txvbcast.api.etcd.method import streaming, unary
from txvbcast.api.etcd.proto import descriptors
from txvbcast.api.etcd.proto.messages import (
    Compare,
    KeyValue,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    WatchCreateRequest,
)
from txvbcast.api.etcd.rpcs import STREAMING, UNARY
from txvbcast.security.requirements import READ_KEYS

#: Like other Go programs, etcd embeds its protobuf descriptors gzip-compressed.
_GZIP_START = b"\x1f\x8b\x08\x00"
_GZIP = 31
_DESCRIPTOR_BYTES_MAX = 1 << 18

#: Fields that etcd 3.5.16 does not have, by message.
_LATER_FIELDS = {
    "HashKVResponse": {"hash_revision"},
    "SnapshotResponse": {"version"},
    "StatusResponse": {"storageVersion", "dbSizeQuota", "downgradeInfo"},
}

Definitions = dict[str, Any]


def etcds_files(program: Path) -> Iterator[FileDescriptorProto]:
    """Yield the file descriptors embedded in the etcd binary."""
    data = program.read_bytes()
    for match in re.finditer(re.escape(_GZIP_START), data):
        packed = data[match.start() : match.start() + _DESCRIPTOR_BYTES_MAX]
        try:
            yield FileDescriptorProto.FromString(zlib.decompressobj(_GZIP).decompress(packed))
        except zlib.error, DecodeError:  # compressed data that is not a descriptor
            continue


def definitions(scope: str, messages: Iterable[DescriptorProto], enums: Iterable[Any]) -> Definitions:
    """Return the fields of the messages and the values of the enums, by full name."""
    found: Definitions = {f"{scope}.{enum.name}": {value.name: value.number for value in enum.value} for enum in enums}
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
        found |= definitions(name, message.nested_type, message.enum_type)
    return found


def definitions_in(files: Iterable[FileDescriptorProto]) -> Definitions:
    """Return the definitions of all messages and enums in ``files``."""
    found: Definitions = {}
    for file in files:
        found |= definitions(file.package, file.message_type, file.enum_type)
    return found


@extended
class SchemaTests(TestCase):
    """A comparison of the ``.proto`` files with etcd's descriptors."""

    def setUp(self) -> None:
        self.files = list(etcds_files(Path(tool("etcd"))))
        self.ours = definitions_in(descriptors.files())

    def test_messages_match_etcd_except_for_newer_fields(self) -> None:
        theirs = definitions_in(self.files)
        both = self.ours.keys() & theirs.keys()
        self.assertGreater(len(both), 95)
        for name in both:
            later = _LATER_FIELDS.get(name.rpartition(".")[2], set())
            self.assertEqual({key: field for key, field in self.ours[name].items() if key not in later}, theirs[name])

    def test_every_etcd_method_has_the_same_messages_and_json_path(self) -> None:
        count = 0
        for file in self.files:
            for service in file.service:
                for call in service.method:
                    path = f"/{file.package}.{service.name}/{call.name}"
                    method = (STREAMING if call.client_streaming or call.server_streaming else UNARY)[path]
                    names = f".{method.request.DESCRIPTOR.full_name}", f".{method.response.DESCRIPTOR.full_name}"
                    self.assertEqual(names, (call.input_type, call.output_type))
                    self.assertIn(method.json_path.encode(), call.options.SerializeToString())
                    count += 1
        self.assertGreater(count, 45)


class MessagesTests(TestCase):
    """Tests of the generated message classes."""

    def test_message_round_trips_through_the_expected_bytes(self) -> None:
        response = RangeResponse(header=ResponseHeader(revision=7), kvs=[KeyValue(key=b"a", value=b"\xff")], count=1)
        data = response.SerializeToString()
        self.assertEqual(data, b"\x0a\x02\x18\x07\x12\x06\x0a\x01a\x2a\x01\xff\x20\x01")
        self.assertEqual(RangeResponse.FromString(data), response)

    def test_oneof_reports_the_field_that_is_set(self) -> None:
        self.assertEqual(Compare(mod_revision=0).WhichOneof("target_union"), "mod_revision")
        self.assertIsNone(RequestOp().WhichOneof("request"))

    def test_packed_repeated_enum_is_parsed(self) -> None:
        self.assertEqual(list(WatchCreateRequest.FromString(b"\x2a\x02\x00\x01").filters), [0, 1])

    def test_classes_coexist_with_etcd_descriptors_in_the_default_pool(self) -> None:
        theirs = (
            "from google.protobuf import descriptor_pool, descriptor_pb2\n"
            "descriptor_pool.Default().Add(descriptor_pb2.FileDescriptorProto(name='kv.proto', package='mvccpb',"
            " message_type=[descriptor_pb2.DescriptorProto(name='KeyValue')]))\n"
        )
        ours = "import txvbcast.api.etcd.proto.messages\n"
        for program in (theirs + ours, ours + theirs):
            subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)


class MethodBindingTests(TestCase):
    """Tests of binding handlers to method definitions."""

    def test_bound_method_keeps_its_definition(self) -> None:
        method = UNARY["/etcdserverpb.KV/Range"].bind(lambda request, caller: None)
        self.assertEqual((method.request.__name__, method.json_path), ("RangeRequest", "/v3/kv/range"))
        self.assertIsNone(method.open)

    def test_definition_without_a_permission_check_raises_type_error(self) -> None:
        for define in (unary, streaming):
            with self.assertRaisesRegex(TypeError, "check"):
                define("/etcdserverpb.KV/New", KeyValue, KeyValue, "", READ_KEYS)
