"""The descriptor set and the type stubs of etcd's messages follow from the ``.proto`` files."""

import os
import re
import subprocess
import sys
from pathlib import Path

from google.protobuf.compiler.plugin_pb2 import CodeGeneratorRequest, CodeGeneratorResponse
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from twisted.trial.unittest import TestCase

from tests.patience import WAIT_S
from txvbcast.api.etcd.proto.descriptors import DESCRIPTOR_SET, files

REWRITE = "TXVBCAST_REWRITE_PROTOS"
DIRECTORY = DESCRIPTOR_SET.parent
STUBS = DIRECTORY / "messages.pyi"

MISSPELT = """\
from messages import PutRequest, RangeRequest, RequestOp
RangeRequest(key=b"a", sort_order=RangeRequest.ASCEND).range_end
RangeRequest().range_ned
PutRequest(vaule=b"1")
RangeRequest.ASCNED
RequestOp().HasField("request_ptu")
RequestOp().WhichOneof("request") == "request_ptu"
"""


def compile_descriptors(output: Path) -> bytes:
    """Compile the ``.proto`` files to a descriptor set."""
    sources = sorted(path.name for path in DIRECTORY.glob("*.proto"))
    command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", f"--descriptor_set_out={output}", *sources]
    subprocess.run(command, cwd=DIRECTORY, check=True, timeout=WAIT_S)
    return output.read_bytes()


def generate_stubs() -> bytes:
    """Run mypy-protobuf on the descriptor set, merged into one file because one module holds all messages."""
    merged = FileDescriptorProto(name="messages.proto", syntax="proto3")
    for file in files():
        merged.message_type.extend(file.message_type)
        merged.enum_type.extend(file.enum_type)
    package = re.compile("|".join(rf"^\.{re.escape(file.package)}\b" for file in files()))
    for field in (field for message in merged.message_type for field in message.field if field.type_name):
        field.type_name = package.sub("", field.type_name)
    request = CodeGeneratorRequest(file_to_generate=[merged.name], proto_file=[merged], parameter="quiet")
    command = [sys.executable, "-m", "mypy_protobuf.main"]
    response = subprocess.check_output(command, input=request.SerializeToString(), timeout=WAIT_S)
    (stubs,) = CodeGeneratorResponse.FromString(response).file
    return stubs.content.encode()


class GeneratedFileTests(TestCase):
    """Tests of the files that are committed so that installing needs no protobuf compiler."""

    timeout = WAIT_S

    def assert_current(self, path: Path, content: bytes) -> None:
        if os.environ.get(REWRITE):
            path.write_bytes(content)
        self.assertTrue(path.read_bytes() == content, f"{path.name} is out of date; run this test with {REWRITE}=1")

    def test_descriptor_set_and_stubs_are_current(self) -> None:
        self.assert_current(DESCRIPTOR_SET, compile_descriptors(Path(self.mktemp()).absolute()))
        self.assert_current(STUBS, generate_stubs())

    def test_misspelt_names_fail_the_type_checker(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / STUBS.name).write_bytes(STUBS.read_bytes())
        (directory / "misspelt.py").write_text(MISSPELT)
        command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--cache-dir", os.devnull, "misspelt.py"]
        output = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=WAIT_S).stdout
        errors = re.findall(r"^(\S+): error", output, re.MULTILINE)
        self.assertEqual(errors, [f"misspelt.py:{line}" for line in range(3, 8)], output)
