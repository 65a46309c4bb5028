"""Tests of ``vbcast kv export`` and ``vbcast kv import``, including the state left after a failure."""

import codecs
import concurrent.futures.thread
import json
import os
import stat
import threading
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from tests.api.fake_node import FakeNode
from tests.cli.cli_case import CliCase, StoreCase
from tests.embedded_case import EmbeddedCase
from tests.patience import WAIT_S
from tests.polling import until
from tests.tiers import extended
from txvbcast.admin_client.http_client import Api
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners.http_channel import ApiChannel
from txvbcast.cli.kv import bulk_writer
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown
from txvbcast.wire.kv import encode_snapshot, put_payload
from txvbcast.wire.kv_operations import DeleteRangeOp, GrantLease, PutOp, encode_command

#: Keys and values with awkward characters, encodings and sizes.
VALUES = {
    "/a b/ü%?#": b"hello",
    '"quoted"\\': b'{"json": [1]}',
    "\x00\n\u2028\U0001f600": b"",
    "config\r": "größe\r\n\x00\u2028\ufeff".encode(),
    "k" * 512: b"\xff\x00" * 100,
    "~": b"\xef\xbb\xbf",
}


class ExportTests(CliCase):
    def put(self, **values: bytes) -> None:
        for key, value in values.items():
            self.node.submit("kv", put_payload(key, value))

    def file(self, content: bytes = b"") -> Path:
        path = Path(self.mktemp()).absolute()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        return path

    async def test_each_key_is_one_line_in_order_with_the_fields_of_kv_get(self) -> None:
        self.put(b="grün".encode(), a=b"\xff")
        expected = (
            '{"key": "a", "value_b64": "/w==", "version": 2, "export_start": true}\n'
            '{"key": "b", "value": "grün", "version": 1, "export_end": true}\n'
        )
        for words in ((), ("-",), ("--json",), ("--consistency", "local")):
            self.assertEqual(await self.text("kv", "export", *words), expected)
        only = '{"key": "b", "value": "grün", "version": 1, "export_start": true, "export_end": true}\n'
        self.assertEqual(await self.text("kv", "export", "--prefix", "b"), only)
        self.assertEqual(await self.text("kv", "export", "--prefix", "c"), "")
        for line in expected.splitlines():
            item = {name: each for name, each in json.loads(line).items() if not name.startswith("export_")}
            self.assertEqual(await self.to_json("kv", "get", item["key"]), {**item, "applied": 2})

    async def test_only_linearizable_export_uses_a_read_barrier(self) -> None:
        self.node.asked.clear()
        await self.text("kv", "export", "--consistency", "local")
        self.assertEqual(self.node.asked, [])
        await self.text("kv", "export", "--timeout", "2s")
        self.assertEqual(self.node.asked, [("barrier", 2.0)])

    async def test_existing_file_is_replaced_through_a_symlink(self) -> None:
        self.put(a=b"1", b=b"2")
        path = self.file(b"before")
        path.chmod(0o600)
        link = path.with_name("link")
        link.symlink_to(path)
        self.assertEqual(await self.text("kv", "export", str(link)), f"{link}: keys written: 2\n")
        self.assertEqual(path.read_text(), await self.text("kv", "export"))
        self.assertTrue(link.is_symlink())
        self.assertEqual(stat.S_IMODE(path.stat().st_mode), 0o600)
        self.assertEqual(await self.to_json("kv", "export", str(path)), {"file": str(path), "keys": 2})
        self.assertEqual(sorted(path.parent.iterdir()), sorted([path, link]))

    async def test_any_name_of_stdout_gets_only_the_keys(self) -> None:
        self.put(a=b"1")
        for name in ("/dev/stdout", "/dev/fd/1"):
            child = self.start("kv", "export", name)
            self.assertEqual((await child.done, child.out.decode()), (0, await self.text("kv", "export")))

    async def test_name_of_a_directory_replaces_no_file(self) -> None:
        path = self.file(b"before")
        for command in (("kv", "export"), ("backup",), ("support",)):
            for name in (f"{path}/", f"{path}/.", f"{path}-new/"):
                says = f"cannot write {name!r}: expected the name of a file"
                if command == ("backup",) and name.endswith("/"):  # this command also accepts a directory
                    says = f"{name!r} is not a directory"
                await self.fails(2, *command, name, says=says)
        self.assertEqual((path.read_bytes(), list(path.parent.iterdir())), (b"before", [path]))

    async def test_device_is_not_replaced_and_write_errors_are_reported(self) -> None:
        self.put(a=b"1")
        await self.text("kv", "export", os.devnull)
        self.assertFalse(Path(os.devnull).is_file())
        await self.fails(74, "kv", "export", "/dev/full", says="cannot write '/dev/full': No space left")
        folder = self.file().parent
        await self.fails(74, "kv", "export", str(folder), says="Is a directory")
        await self.fails(74, "kv", "export", str(folder / "no" / "file"), says="No such file or directory")

    async def test_truncated_listing_is_reported_and_keeps_the_old_file(self) -> None:
        line = b'{"key":"a","value":"1","version":1}'
        path = self.file(b"before")
        chunk = b'{"items":[\n%b,\n%b,\n' % (line, line)
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(chunk), chunk)
        for end in (b"", b"0\r\n\r\n"):  # a lost connection, and a response that ends cleanly but too early
            code, out, err = await self.run_here("kv", "export", node=self.canned(head + end))
            self.assertEqual((code, out.count(b"\n")), (3, 2))
            self.assertIn("the output is incomplete, with only 2 keys", err)
            await self.fails(2, "kv", "import", "-", stdin=out, says="the file is truncated")
            await self.fails(3, "kv", "export", str(path), node=self.canned(head + end))
            self.assertEqual((path.read_bytes(), list(path.parent.iterdir())), (b"before", [path]))

    async def test_listing_is_streamed_and_ctrl_c_keeps_the_old_file(self) -> None:
        line = b'{"key":"a","value":"%b","version":1}' % (b"v" * 10_000)
        chunk = b'{"items":[\n' + b",\n".join([line] * 40) + b",\n"  # more than a file's buffer holds
        head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(chunk), chunk)
        child = self.start("kv", "export", VBCAST_NODE=self.canned(head, closes=False))
        await until(lambda: child.out.count(b"\n") > 5)
        child.transport.signalProcess("INT")
        self.assertEqual(await child.done, 130)
        path = self.file(b"before")
        child = self.start("kv", "export", str(path), VBCAST_NODE=self.canned(head, closes=False))
        await until(lambda: any(each.stat().st_size > 50_000 for each in path.parent.glob("*.part")))
        child.transport.signalProcess("INT")
        self.assertEqual(await child.done, 130)
        self.assertEqual((path.read_bytes(), list(path.parent.iterdir())), (b"before", [path]))

    async def test_response_that_is_not_a_listing_is_reported(self) -> None:
        for document in ("hello", "{}", '{"items":[\n7x\n]}', '{"items":[]}'):
            await self.fails(3, "kv", "export", says="unexpected response from", node=self.answering(document))
        self.node.failure = NoQuorum("alone")
        self.assertEqual((await self.run_here("kv", "export"))[:2], (3, b""))


class PutTests(CliCase):
    async def test_empty_stdin_is_refused_and_other_empty_values_are_stored(self) -> None:
        await self.text("kv", "put", "k", "before")
        for words in (("-",), ("--file", "-")):
            await self.fails(2, "kv", "put", "k", *words, says="nothing was changed, because stdin is empty")
        child = self.start("kv", "put", "k", "--file", "/dev/stdin")
        child.transport.closeStdin()
        self.assertEqual((await child.done, await self.text("kv", "get", "k")), (2, "before"))
        for key, *words in (("k", ""), ("other", "--file", os.devnull)):
            await self.text("kv", "put", key, *words)
            self.assertEqual(await self.text("kv", "get", key), "")


class ImportTests(StoreCase):
    def lines(self, count: int, value: bytes = b"v") -> bytes:
        return b"".join(b'{"key": "%d", "value": "%b"}\n' % (n, value) for n in range(count))

    def held(self) -> dict[str, bytes]:
        return {key: value for key, value, _ in self.node.kv.items()}

    async def test_crlf_blank_lines_bom_and_utf16_are_accepted(self) -> None:
        text = (
            '{"key": "a", "value": "grün", "version": 7}\r\n\r\n  \n{"value_b64": "/w==", "value": null, "key": "b"}\n'
            '\ufeff{"key": "c", "value": "", "more": {"x": [1]}}'
        )
        for content in (text.encode(), text.encode("utf-8-sig"), codecs.BOM_UTF16_LE + text.encode("utf-16-le")):
            path = self.mktemp()
            Path(path).write_bytes(content)
            for words, stdin in ((path, b""), ("-", content)):
                self.assertEqual(await self.text("kv", "import", words, stdin=stdin), "keys set: 3\n")
                self.assertEqual(self.held(), {"a": "grün".encode(), "b": b"\xff", "c": b""})
                for key in "abc":
                    await self.text("kv", "delete", key)

    async def test_invalid_utf16_is_not_read_as_other_text(self) -> None:
        # The two bytes of this unpaired surrogate are valid UTF-8.
        content = '\ufeff{"key": "a", "value": "\udca9"}'.encode("utf-16-be", "surrogatepass")
        code, _, err = await self.run_here("kv", "import", "-", stdin=content)
        self.assertEqual((code, self.held()), (2, {}))
        self.assertIn("the file is not valid utf-16", err)

    async def test_empty_file_is_imported_with_a_warning(self) -> None:
        code, out, err = await self.run_here("kv", "import", "-")
        self.assertEqual((code, out), (0, b"keys set: 0\n"))
        self.assertIn("the file has no keys", err)

    async def test_bad_lines_are_listed_and_nothing_is_written(self) -> None:
        cases = {
            b"{": "invalid JSON: Expecting property name enclosed in double quotes at character 2",
            b'["key", "value"]': 'expected a JSON object, got ["key", "value"]',
            b'{"value": "v"}': 'expected exactly one of "key" (text) and "key_b64" (base64)',
            b'{"key": 5, "value": "v"}': '"key" must be a string, got 5',
            b'{"key": "", "value": "v"}': "the key is empty",
            b'{"key": "k"}': 'expected exactly one of "value" (text) and "value_b64" (base64)',
            b'{"key": "k", "value": "v", "value_b64": "dg=="}': "expected exactly one of",
            b'{"key": "k", "value": 5}': '"value" must be a string, got 5',
            b'{"key": "k", "value_b64": "v"}': '"value_b64" is not base64',
            b'{"key": "k", "value": "\\ud800"}': "half a surrogate pair",
            b'{"key": "\\ud800", "value": "v"}': "line 2: ",
            b'{"key": "k", "key": "l", "value": "v"}': '"key" is given twice',
            b'{"key": "k", "value": "\xff"}': "invalid UTF-8: byte 24 is 0xff",
            b"[" * 99999: "nested too deeply",
            b'{"key": "k", "value": "v", "n": ' + b"1" * 5000 + b"}": "line 2: ",
        }
        for line, says in cases.items():
            content = b'{"key": "good", "value": "v"}\n' + line
            message = await self.fails(2, "kv", "import", "-", stdin=content, says=says)
            self.assertIn("\nline 2: ", message)
        document = await self.to_json("kv", "import", "-", code=2, stdin=b"\n" + b"x\n" * 12)
        self.assertEqual(document["bad_lines"], 12)
        lines = document["detail"].splitlines()
        self.assertEqual([line.partition(":")[0] for line in lines[1:-1]], [f"line {n}" for n in range(2, 12)])
        self.assertEqual(lines[-1], "and 2 more")
        await self.fails(2, "kv", "import", "/no/such/file", says="cannot read '/no/such/file': No such file")
        await self.fails(2, "kv", "import", "-", stdin=codecs.BOM_UTF16_LE + b"x", says="save it as UTF-8")
        self.assertEqual(self.node.asked, [])

    async def test_export_that_is_cut_between_lines_needs_force(self) -> None:
        for key in "abc":
            await self.text("kv", "put", key, "1")
        a, b, c = (await self.text("kv", "export")).encode().splitlines(keepends=True)
        self.node.kv.restore(encode_snapshot(()), 0)
        for content, missing in ((a, "last"), (a + b, "last"), (b + c, "first"), (a + a + b + c, "last")):
            await self.fails(2, "kv", "import", "-", stdin=content, says=f"the {missing} line of the export is missing")
        self.assertEqual(self.held(), {})
        for content, *options in ((a + b, "--force"), (b,), (c + b + a,), (a + c + a + c,)):
            self.assertEqual((await self.run_here("kv", "import", "-", *options, stdin=content))[0], 0)

    async def test_last_line_for_a_key_wins(self) -> None:
        content = b"".join(b'{"key": "%c", "value": "%d"}\n' % (97 + n % 2, n) for n in range(40))
        out = await self.text("kv", "import", "-", stdin=content)
        self.assertEqual(out, "keys set: 2; lines overridden by a later line with the same key: 38\n")
        self.assertEqual(self.held(), {"a": b"38", "b": b"39"})

    async def test_if_absent_skips_existing_keys(self) -> None:
        await self.text("kv", "put", "a", "mine")
        content = b'{"key": "a", "value": "1"}\n{"key": "b", "value": "2"}'
        out = await self.text("kv", "import", "-", "--if-absent", stdin=content)
        self.assertEqual(out, "keys set: 1; existing keys skipped: 1\n")
        self.assertEqual(self.held(), {"a": b"mine", "b": b"2"})
        expected = {"set": 0, "left_alone": 2, "repeated": 0}
        self.assertEqual(await self.to_json("kv", "import", "-", "--if-absent", stdin=content), expected)

    async def test_value_over_the_cluster_limit_fails_before_any_write(self) -> None:
        content = b'{"key": "a", "value": "1"}\n{"key": "b", "value": "%b"}' % (b"-" * 5000)
        message = await self.fails(2, "kv", "import", "-", stdin=content, says="line 2, key b: value: the payload is")
        self.assertIn("the limit is 4096; 0 of 2 keys are set", message)
        self.assertEqual(self.held(), {})

    async def test_keys_share_transactions_and_existing_ones_are_skipped_in_them(self) -> None:
        self.patch(bulk_writer, "OPERATIONS_MAX", 64)  # within this node's limit on payloads
        await self.text("kv", "import", "-", stdin=self.lines(100))
        before = self.node.applied
        out = await self.text("kv", "import", "-", "--if-absent", stdin=self.lines(257, b"new"))
        self.assertEqual((out, self.node.applied - before), ("keys set: 157; existing keys skipped: 100\n", 5))
        self.assertEqual(self.held(), {str(n): b"v" if n < 100 else b"new" for n in range(257)})

    async def test_batches_shrink_to_the_limit_on_payloads(self) -> None:
        self.patch(bulk_writer, "WRITERS", 1)
        requests, send = [], Api.send
        self.patch(Api, "send", lambda *given, **named: (requests.append(given), send(*given, **named))[1])
        self.assertEqual(await self.text("kv", "import", "-", stdin=self.lines(600, b"-" * 200)), "keys set: 600\n")
        self.assertEqual(self.held(), {str(n): b"-" * 200 for n in range(600)})
        self.assertLess(len(requests), 50)

    async def test_refusal_of_a_batch_names_the_key_that_caused_it(self) -> None:
        submit = self.node.submit

        def refusing(rm: str, payload: bytes, *given: Any) -> Any:
            self.node.failure = Aborted("not this one") if b"bad" in payload else None
            return submit(rm, payload, *given)

        self.patch(self.node, "submit", refusing)
        content = self.lines(250) + b'{"key": "bad", "value": "v"}\n' + self.lines(500)
        document = await self.to_json("kv", "import", "-", code=1, stdin=content)
        self.assertIn(f"line 251, key bad: not this one; {len(self.held())} of 501 keys are set;", document["detail"])

    async def test_partial_failure_reports_progress_and_can_be_repeated(self) -> None:
        self.patch(bulk_writer, "WRITERS", 1)
        content, submit = self.lines(300), self.node.submit
        for failure, code, in_doubt in ((NoQuorum("alone"), 3, 0), (OutcomeUnknown("no answer"), 4, 128)):

            def failing(*given: Any, failure: Exception = failure) -> Any:
                self.node.failure = failure if len(self.held()) >= 30 else None
                return submit(*given)

            with mock.patch.object(self.node, "submit", failing):
                document = await self.to_json("kv", "import", "-", code=code, stdin=content)
            counts = document["keys"], document["set"], document["in_doubt"]
            self.assertEqual(counts, (300, len(self.held()), in_doubt))
            doubt = ", 128 more may be set" if in_doubt else ""
            self.assertRegex(document["detail"], r"^line \d+, key \d+, and 127 more: ")
            self.assertIn(f"129 of 300 keys are set{doubt}; the same import can be run again", document["detail"])
            self.node.failure = None
            self.assertEqual(await self.text("kv", "import", "-", stdin=content), "keys set: 300\n")
            self.assertEqual(len(self.held()), 300)
            self.node.submit("kv", encode_command(DeleteRangeOp(b"\0", None)))

    async def test_connections_are_reused_across_keys(self) -> None:
        opened: list[Any] = []
        made = ApiChannel.connectionMade

        def counting(channel: ApiChannel) -> None:
            opened.append(channel)
            made(channel)

        self.patch(ApiChannel, "connectionMade", counting)
        await self.text("kv", "import", "-", stdin=self.lines(2000))
        self.assertLessEqual(len(opened), bulk_writer.WRITERS + 1)

    def leaving_at(self, keys: int) -> str:
        """Return two addresses. The first has the default limits, and fails as soon as there are ``keys`` keys."""
        opened: list[Any] = []
        made = ApiChannel.connectionMade
        self.patch(ApiChannel, "connectionMade", lambda channel: (opened.append(channel), made(channel)))
        leaving = HttpApi(self.node, 2, reactor, self.node.service(reactor))
        port = reactor.listenTCP(0, leaving.site, interface="127.0.0.1")
        submit = self.node.submit

        def failing(*given: Any) -> Any:
            submitted = submit(*given)
            if len(self.held()) == keys:
                port.stopListening()
                for channel in opened:
                    if channel.site is leaving.site:
                        channel.transport.abortConnection()
            return submitted

        self.patch(self.node, "submit", failing)
        return f"127.0.0.1:{port.getHost().port},{self.url}"

    async def test_failover_applies_outstanding_writes_only_once(self) -> None:
        self.patch(bulk_writer, "OPERATIONS_MAX", 10)
        out = await self.text("kv", "import", "-", "--if-absent", stdin=self.lines(201), node=self.leaving_at(31))
        self.assertEqual(out, "keys set: 201; existing keys skipped: 0\n")

    async def test_failover_skips_a_node_without_a_store(self) -> None:
        self.patch(bulk_writer, "OPERATIONS_MAX", 10)
        witness = FakeNode()
        witness.failure = ValueError("no resource manager 'kv'")
        http = HttpApi(witness, 1, reactor, None)
        self.addCleanup(http.close)
        nodes = self.leaving_at(31).replace(",", f",127.0.0.1:{self.listen(http.site)},")
        self.assertEqual(await self.text("kv", "import", "-", stdin=self.lines(201), node=nodes), "keys set: 201\n")
        self.assertEqual((len(self.held()), witness.asked), (201, []))

    async def test_batch_in_doubt_stays_in_doubt_if_the_next_node_refuses_it(self) -> None:
        options = {"stdin": self.lines(129), "node": self.leaving_at(129), "code": 4}
        document = await self.to_json("kv", "import", "-", "--if-absent", **options)
        self.assertEqual((document["set"], document["in_doubt"], document["left_alone"]), (1, 128, 0))
        self.assertIn("the retry failed: payload: the payload is", document["detail"])

    async def test_ctrl_c_waits_for_outstanding_writes_and_reports_progress(self) -> None:
        path = Path(self.mktemp()).absolute()
        path.write_bytes(self.lines(20_000))
        submit, waiting = self.node.submit, []

        def holding(*given: Any) -> Any:
            """Apply the first write, and hold back all later ones."""
            if not self.held():
                return submit(*given)
            waiting.append(Deferred().addCallback(lambda _: submit(*given)))
            return waiting[-1]

        self.patch(self.node, "submit", holding)
        child = self.start("kv", "import", str(path), "--timeout", "20s")
        await until(lambda: len(waiting) == bulk_writer.WRITERS)
        child.transport.signalProcess("INT")
        while not child.done.called:
            if waiting:
                waiting.pop(0).callback(None)
            await deferLater(reactor, 0.005)
        self.assertEqual((await child.done, waiting), (130, []))
        count = len(self.held())
        self.assertTrue(128 * bulk_writer.WRITERS < count < 20_000, count)
        expected_error = f"vbcast: interrupted; {count} of 20000 keys are set; the same import can be run again\n"
        self.assertEqual(child.err.decode(), expected_error)

    async def test_ctrl_c_during_thread_start_sets_no_uncounted_key(self) -> None:
        started = []

        class Interrupted(threading.Thread):
            def start(self) -> None:
                super().start()
                started.append(self)
                if len(started) == 2:
                    raise KeyboardInterrupt

        content = b"".join(b'{"key": "%d", "value": "v"}\n' % n for n in range(100))
        self.patch(concurrent.futures.thread, "threading", mock.Mock(wraps=threading, Thread=Interrupted))
        code, _, err = await self.run_here("kv", "import", "-", stdin=content)
        await until(lambda: not any(thread.is_alive() for thread in started))
        self.assertEqual((code, len(self.held())), (130, 1))
        self.assertIn("interrupted; 1 of 100 keys are set", err)


class RoundTripTests(StoreCase):
    KEYS = (b"\xff\x01", b"app/\xc3", b"\\xff", b"\0", b"k" * 513, b"..", b".", b"//", b"YQ==")

    def put(self, key: bytes, value: bytes, lease: int = 0) -> None:
        self.node.submit("kv", encode_command(PutOp(key, value, lease)))

    async def exported(self) -> list[dict[str, Any]]:
        return [{**json.loads(line), "version": 0} for line in (await self.text("kv", "export")).splitlines()]

    async def test_binary_and_long_keys_are_restored(self) -> None:
        for key in self.KEYS:
            self.put(key, key[:9] + b"\xfe")
        content, before = (await self.text("kv", "export")).encode(), await self.exported()
        self.assertEqual(len(before), len(self.KEYS))
        self.node.submit("kv", encode_command(DeleteRangeOp(b"\0", None)))
        self.put(self.KEYS[0], b"mine")
        out = await self.text("kv", "import", "-", "--if-absent", stdin=content)
        self.assertEqual(out, f"keys set: {len(self.KEYS) - 1}; existing keys skipped: 1\n")
        self.assertEqual((await self.exported())[-1]["value"], "mine")
        await self.text("kv", "import", "-", stdin=content)
        self.assertEqual(await self.exported(), before)

    async def test_leased_key_needs_force(self) -> None:
        self.node.submit("kv", encode_command(GrantLease(7, 60)))
        self.put(b"lock", b"holder", 7)
        content = (await self.text("kv", "export")).encode()
        await self.fails(2, "kv", "import", "-", stdin=content, says="lose their lease and never expire: 1;")
        self.assertEqual((await self.exported())[0]["lease"], 7)
        self.assertEqual((await self.run_here("kv", "import", "-", "--force", stdin=content))[0], 0)
        self.assertNotIn("lease", (await self.exported())[0])


@extended
class ClusterTests(EmbeddedCase):
    """Tests against a real embedded cluster."""

    run_here = CliCase.run_here
    text = CliCase.text

    async def vbcast(self, node: int, *words: str) -> None:
        await self.text(*words, node=str(self.configs[node].listen.http))

    async def test_export_and_import_round_trip_through_any_node(self) -> None:
        await self.start()
        largest = self.configs[0].protocol.limits.payload - len(put_payload("large", b"x" * 70_000)) + 70_000
        values = {**VALUES, "large": os.urandom(largest)}
        for key, value in values.items():
            await self.services[0].submit("kv", put_payload(key, value), timeout=WAIT_S)
        path = self.mktemp()
        await self.vbcast(1, "kv", "export", path)
        lines = [json.loads(line) for line in Path(path).read_bytes().splitlines()]
        self.assertEqual([line["key"] for line in lines], sorted(values))
        for key in values:
            await self.services[0].submit("kv", put_payload(key, b"other"))
        await self.vbcast(2, "kv", "import", path)
        again = self.mktemp()
        await self.vbcast(0, "kv", "export", again)
        after = [json.loads(line) for line in Path(again).read_bytes().splitlines()]
        for line in (*lines, *after):
            line.pop("version")
        self.assertEqual(after, lines)
