"""Tests of the commands and options that ``vbcast`` has in common with etcdctl."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

from twisted.internet.threads import deferToThread

from tests import ROOT
from tests.cli.test_kv_commands import STREAM, KeyCase
from tests.patience import WAIT_S
from txvbcast import __version__
from txvbcast.cli.connection.failover import apis
from txvbcast.cli.kv.watch_command import VARIABLE_BYTES_MAX
from txvbcast.wire.kv import delete_payload


class KeyTests(KeyCase):
    def setUp(self) -> None:
        super().setUp()
        for key, value in (("a", "0"), ("a/1", "one"), ("a/2\n", b"\xff"), ("b", "other")):
            self.put(key, value)

    async def test_get_prints_keys_and_raw_values_with_prefix_in_either_position(self) -> None:
        for words, output in (
            (("--prefix", "a/"), b"a/1\none\na/2\\n\n\xff\n"),
            (("a/", "--prefix", "--keys-only"), b"a/1\na/2\\n\n"),
            (("a/", "--prefix", "--print-value-only"), b"one\n\xff\n"),
            (("", "--prefix", "--keys-only"), b"a\na/1\na/2\\n\nb\n"),
            (("c", "--prefix"), b""),
            (("a", "--keys-only"), b"a\n"),
            (("a", "--print-value-only"), b"0"),
        ):
            self.assertEqual(await self.run_here("kv", "get", *words), (0, output, ""), words)

    async def test_list_takes_a_prefix_as_argument_and_can_omit_values(self) -> None:
        self.assertEqual(await self.text("kv", "list", "a/"), await self.text("kv", "list", "--prefix", "a/"))
        self.assertEqual(await self.text("kv", "list", "b", "--keys-only"), "b\n")
        listing = await self.to_json("kv", "list", "b", "--keys-only")
        self.assertEqual(listing["items"], [{"key": "b", "version": 5}])

    async def test_del_deletes_a_key_or_a_prefix(self) -> None:
        self.assertEqual(await self.text("kv", "del", "--prefix", "a/"), "keys deleted: 2\n")
        self.assertEqual((await self.to_json("kv", "delete", "a/", "--prefix"))["deleted"], 0)
        self.assertIn("deleted", await self.text("kv", "del", "b"))
        self.assertEqual(await self.text("kv", "list", "--keys-only"), "a\n")

    async def test_contradictory_or_missing_arguments_change_nothing(self) -> None:
        for words, says in (
            (("del", "--prefix"), "Missing argument"),
            (("del", "a", "--prefix", "--if-version", "2"), "cannot combine"),
            (("get", "a", "--keys-only", "--print-value-only"), "cannot combine"),
            (("list", "a", "--prefix", "b"), "either PREFIX or --prefix"),
            (("watch", "a", "--prefix", "b"), "either KEY or --prefix"),
            (("watch", ""), "the key is empty"),
            (("watch", "a", "--"), "the command is missing"),
        ):
            await self.fails(2, "kv", *words, says=says)
        self.assertEqual(self.node.applied, 5)

    async def test_value_ends_with_one_newline_on_a_terminal(self) -> None:
        self.put("line", "text\n")
        reader, terminal = pty.openpty()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, terminal)
        for key in ("line", "b"):
            command = [sys.executable, "-m", "txvbcast.cli.main", "kv", "get", key, "--node", self.url]
            await deferToThread(subprocess.run, command, stdout=terminal, cwd=ROOT, check=True, timeout=WAIT_S)
        shown = b""
        while not shown.endswith(b"other\r\n"):
            shown += await deferToThread(os.read, reader, 100)
        self.assertEqual(shown, b"text\r\nother\r\n")


class WatchTests(KeyCase):
    def setUp(self) -> None:
        super().setUp()
        self.runs = Path(self.mktemp()).absolute()

    def recorder(self, until: str) -> tuple[str, ...]:
        """Return a command that records its variables and the size of its input, and fails at the seq ``until``."""
        variables = "$VBCAST_WATCH_SEQ $VBCAST_WATCH_EVENT $VBCAST_WATCH_KEY ${VBCAST_WATCH_VALUE-unset}"
        script = f'echo "{variables} $(wc -c)" >>"$0"; [ "$VBCAST_WATCH_SEQ" != "{until}" ] || exit 9'
        return "--", "sh", "-c", script, str(self.runs)

    async def test_key_is_watched_alone_or_as_a_prefix(self) -> None:
        for key in ("-a", "ab", "b", "a"):
            self.put(key)
        for words, seqs in (
            (("a",), [5]),
            (("a", "--prefix"), [3, 5]),
            (("--prefix", "a"), [3, 5]),
            (("--prefix",), [2, 3, 4, 5]),
            ((), [2, 3, 4, 5]),
        ):
            code, out, _ = await self.run_here("kv", "watch", "--from", "0", *words, *self.recorder("5"))
            self.assertEqual((code, [int(line.split()[0]) for line in out.splitlines()]), (9, seqs), words)
        _, out, _ = await self.run_here("kv", "watch", "--prefix", "-a", "--from", "0", *self.recorder("2"))
        self.assertEqual(out.split(), [b"2", b"set", b"-a"])

    async def test_command_gets_each_change_and_its_failure_ends_the_watch(self) -> None:
        for value in ("$(one)", b"\0", "x" * (VARIABLE_BYTES_MAX + 1)):
            self.put("k", value)
        self.node.submit("kv", delete_payload("k"))
        code, _, error = await self.run_here("kv", "watch", "k", "--stdin", "--from", "0", *self.recorder("5"))
        self.assertEqual((code, error), (9, "vbcast: 'sh' exited with 9; resume with --from 5\n"))
        runs = ["2 put k $(one) 6", "3 put k unset 1", f"4 put k unset {VARIABLE_BYTES_MAX + 1}", "5 delete k  0"]
        self.assertEqual(self.runs.read_text().splitlines(), runs)

    async def test_watch_stops_at_a_value_that_the_variable_cannot_hold(self) -> None:
        for value in ("x" * VARIABLE_BYTES_MAX, b"\0", "x" * (VARIABLE_BYTES_MAX + 1)):
            self.put("k", value)
        command = ("--", "sh", "-c", 'echo ${#VBCAST_WATCH_VALUE} >>"$0"', str(self.runs))
        for first, seq, why in (("0", 3, "contains NUL"), ("4", 4, "is 130049 bytes, more than 127 KiB")):
            code, _, error = await self.run_here("kv", "watch", "k", "--from", first, *command)
            self.assertEqual((code, self.runs.read_text()), (126, f"{VARIABLE_BYTES_MAX}\n"))
            self.assertRegex(error, f"the value of 'k', which {why}; .* --stdin --from {seq}\n")

    async def test_nul_in_a_key_is_escaped(self) -> None:
        change = b'{"key_b64": "YQBi", "value": "v", "version": 2}'
        node = self.canned(STREAM + b'data: {"seq": 2, "changes": [%b]}\n\n' % change)
        command = ("--", "sh", "-c", 'printf %s "$VBCAST_WATCH_KEY" >"$0"; exit 9', str(self.runs))
        code, _, _ = await self.run_here("kv", "watch", *command, node=node)
        self.assertEqual((code, self.runs.read_text()), (9, r"a\x00b"))

    async def test_command_is_told_of_a_gap(self) -> None:
        node = self.canned(STREAM + b'data: {"kind": "gap", "asked": 4, "oldest": 90}\n\n')
        await self.run_here("kv", "watch", *self.recorder(""), node=node)
        self.assertEqual(self.runs.read_text().split(), ["gap", "unset", "0"])

    async def test_missing_command_exits_with_127(self) -> None:
        self.put("k")
        code, _, error = await self.run_here("kv", "watch", "--from", "0", "--", "/no/such")
        self.assertEqual((code, "cannot run '/no/such'" in error), (127, True))


class CommandTests(KeyCase):
    async def test_version_prints_the_same_as_the_option(self) -> None:
        self.assertEqual(await self.text("version"), await self.text("--version"))
        self.assertEqual(await self.to_json("version"), {"version": __version__})

    async def test_completion_prints_a_script_for_each_shell(self) -> None:
        for shell in ("zsh", "fish"):
            self.assertIn(f"_VBCAST_COMPLETE={shell}_complete", await self.text("completion", shell))
        _, out, _ = await self.run_here("completion", "bash", "--json")  # click warns if bash is old or missing
        self.assertIn("_VBCAST_COMPLETE=bash_complete", json.loads(out)["script"])

    async def test_completion_after_the_dashes_of_a_watch_prints_no_error(self) -> None:
        words = {"COMP_WORDS": "vbcast kv watch k -- ", "COMP_CWORD": "5", "_VBCAST_COMPLETE": "bash_complete"}
        child = self.start(**words)
        self.assertEqual((await child.done, child.err), (0, b""))

    def test_host_without_a_port_gets_the_default_port(self) -> None:
        found = [api.address for api in apis("node1.example,192.0.2.1 [2001:db8::1],192.0.2.1:9,http://192.0.2.1:9")]
        expected = ["node1.example:8412", "192.0.2.1:8412", "[2001:db8::1]:8412", "192.0.2.1:9", "http://192.0.2.1:9"]
        self.assertEqual(found, expected)
