"""Long input costs linear time, and errors quote only a part of it."""

import itertools
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from twisted.trial import unittest

from txvbcast.api.etcd.proto.messages import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from txvbcast.api.etcd.validation import ParsedTxn
from txvbcast.api.grpc.calls import CallError
from txvbcast.api.grpc.json_codec import decode_all
from txvbcast.api.http.parsing import SubmitBody, read_body
from txvbcast.api.http.problems import Problem
from txvbcast.cli.kv.jsonl import parse_line
from txvbcast.config.etcd import TXN_OPS_MAX
from txvbcast.config.file import load
from txvbcast.deploy.etcd_flags import assignments, read_flags
from txvbcast.errors import ConfigError

NAME = "x" * 100_000
CONFIG = """\
cluster: {name: c, id: c0ffee}
insecure: true
node: {id: 1}
members: [{id: 1, name: one, peer: '127.0.0.1:8410'}]
listen: {peer: '127.0.0.1:8410', client: '127.0.0.1:8411', http: '127.0.0.1:8412', etcd: [%s]}
data_dir: %s
"""


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key))


def delete(key: bytes, end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


def nested(*operations: RequestOp) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=operations))


class LinearTimeTests(unittest.SynchronousTestCase):
    """Each input would take ten seconds or more in quadratic time."""

    @contextmanager
    def quickly(self) -> Iterator[None]:
        began_s = time.thread_time()
        yield
        self.assertLess(time.thread_time() - began_s, 4)

    def rejection(self, text: str) -> str:
        path = Path(self.mktemp())
        path.write_text(text)
        with self.quickly():
            return str(self.assertRaises(ConfigError, load, path))

    def test_repeated_field_among_many(self) -> None:
        body = b"{%b}" % b",".join(b'"%d":0' % number for number in (*range(50_000), 49_999))
        with self.quickly():
            self.assertEqual(self.assertRaises(Problem, read_body, body, SubmitBody).extensions, {"field": "49999"})
            self.assertIn('"49999" is given twice', str(self.assertRaises(ValueError, parse_line, body)))

    def test_many_nested_transactions_that_put_and_delete(self) -> None:
        success = [nested(put(b"p%d" % number), delete(b"d%d" % number)) for number in range(8000)]
        with self.quickly():
            self.assertEqual(ParsedTxn(TxnRequest(success=success), TXN_OPS_MAX).writes, 16_000)

    def test_puts_conflict_with_exactly_the_keys_of_overlapping_deletes(self) -> None:
        keys = [b"a", b"b", b"c", b"d"]
        for ranges in itertools.product(itertools.product(keys, keys), repeat=2):
            for key in keys:
                request = TxnRequest(success=[delete(*ranges[0]), nested(delete(*ranges[1])), put(key)])
                if any(start <= key < end for start, end in ranges):
                    self.assertRaises(CallError, ParsedTxn, request)
                else:
                    self.assertEqual(ParsedTxn(request).writes, 3)

    def test_syntax_error_in_a_line_of_colons(self) -> None:
        self.assertIn("is not valid YAML", self.rejection("a: b: [" + ":" * 100_000))

    def test_path_with_many_open_parentheses(self) -> None:
        message = self.rejection(CONFIG % ("'h:2379'", "$(" * 200_000 + "$HOME"))
        self.assertIn("$HOME is not expanded", message)

    def test_long_path_is_quoted_in_part(self) -> None:
        message = self.rejection(CONFIG % ("'h:2379'", f"${NAME}"))
        self.assertIn("is not expanded", message)
        self.assertLess(len(message), 1500)

    def test_many_addresses_of_the_etcd_port(self) -> None:
        addresses = ", ".join(f"'h{number}:2379'" for number in range(3000))
        self.assertIn("at most 256 addresses, got 3000", self.rejection(CONFIG % (addresses, "data")))

    def test_files_of_etcd_that_expand_without_limit_are_rejected(self) -> None:
        merges = "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(24))
        container = {"name": "e", "command": ["etcd", "--name=" + "$(A)" * 100], "env": [{"name": "A", "value": NAME}]}
        for text, problem in (
            (f"name: n\na0: &a0 {{k: v}}\n{merges}", "aliases are too large"),
            (f"kind: Pod\nspec: {json.dumps({'containers': [container]})}", "expand to over"),
        ):
            path = Path(self.mktemp())
            path.write_text(text)
            self.assertIn(problem, str(self.assertRaises(ConfigError, read_flags, path)))

    def test_variable_that_no_program_could_receive_is_rejected(self) -> None:
        error = self.assertRaises(ConfigError, dict, assignments(Path("etcd.env"), f"ETCD_OPTS={NAME * 2}"))
        self.assertIn("'ETCD_OPTS' is longer than 131072 characters", str(error))


class ShortErrorTests(unittest.SynchronousTestCase):
    def test_problem_keeps_the_cause_and_the_hint_around_a_long_name(self) -> None:
        problem = self.assertRaises(Problem, read_body, json.dumps({NAME: 1}).encode(), SubmitBody)
        self.assertLess(len(json.dumps(problem.to_json())), 1500)
        self.assertRegex(problem.detail, r"unknown field `x+\[\d+ characters omitted\]x+` \(known fields: rm,")

    def test_etcd_port_quotes_only_a_part_of_an_enum_name(self) -> None:
        messages = decode_all(RangeRequest, json.dumps({"sort_order": NAME}).encode())
        self.assertLess(len(self.assertRaises(CallError, list, messages).message), 1000)
