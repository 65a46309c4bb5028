"""The commands for more than one key at a time."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

from twisted.internet import reactor

from tests import ROOT
from tests.api.fake_node import Revisions
from tests.cli.test_commands import Child, CliCase, until
from txvbcast.api.http.app import HttpApi
from txvbcast.errors import OutcomeUnknown
from txvbcast.kv import change_feed
from txvbcast.wire.kv import delete_payload
from txvbcast.wire.kv_operations import DeleteRangeOp, RevokeLease, encode_command


class KeyCase(Revisions, CliCase):
    """A node whose store has revisions."""


class Watch(KeyCase):
    """``vbcast kv watch``."""

    async def watch(self, *words: str) -> Child:
        child = self.start("kv", "watch", *words)
        await until(lambda: self.node.kv._listeners)
        return child

    async def interrupt(self, child: Child) -> None:
        child.transport.signalProcess("INT")
        self.assertEqual((await child.done, child.err), (0, b""))

    async def test_for_people(self) -> None:
        child = await self.watch("--prefix", "a/")
        for key, value in (("a/1", "one\x1b[2J"), ("b", ""), ("a/2", b"\xff")):
            self.put(key, value)
        self.node.submit("kv", delete_payload("a/1"))
        await until(lambda: child.out.count(b"\n") == 3)
        await self.interrupt(child)
        lines = ["2  set      a/1  one\\x1b[2J", "4  set      a/2  (bytes)", "5  deleted  a/1"]
        self.assertEqual([line.strip() for line in child.out.decode().splitlines()], lines)

    async def test_for_programs(self) -> None:
        """From where they say, one document a line."""
        for key in "abc":
            self.put(key)
        child = await self.watch("--from", "3", "--json")
        await until(lambda: child.out.count(b"\n") == 2)
        self.put("d")
        await until(lambda: child.out.count(b"\n") == 3)
        await self.interrupt(child)
        self.assertEqual([json.loads(line)["seq"] for line in child.out.splitlines()], [3, 4, 5])

    async def test_node_stops(self) -> None:
        """The message says how to miss nothing."""
        head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
        for events, says in (
            (b"id: 7\n\n", "it is stopping; go on with --from 8, on any node"),
            (b"id: 7\n\nid: 8\nevent: ch", "; go on with --from 8, on any node"),
            (b"", "it is stopping\n"),
        ):
            code, _, error = await self.run_here("kv", "watch", node=self.canned(head + events))
            self.assertEqual((code, says in error), (3, True), error)

    async def test_another_node(self) -> None:
        """It goes on where the one in use has ended: nothing is missing, and nothing comes twice."""
        leaving = HttpApi(self.node, 2, reactor, self.node.kv)
        port = reactor.listenTCP(0, leaving.site, interface="127.0.0.1")
        child = await self.watch("--json", "--node", f"127.0.0.1:{port.getHost().port},{self.url}")
        for key in "abc":
            self.put(key)
        await until(lambda: child.out.count(b"\n") == 3)
        await port.stopListening()
        leaving.close()
        for key in "de":
            self.put(key)
        await until(lambda: child.out.count(b"\n") == 5)
        await self.interrupt(child)
        self.assertEqual([json.loads(line)["seq"] for line in child.out.splitlines()], [2, 3, 4, 5, 6])

    async def test_large_entry(self) -> None:
        """It is one document, in how many parts it comes."""
        self.patch(change_feed, "CHANGES_AT_ONCE", 2)
        for key in "abcde":
            self.put(key)
        self.node.submit("kv", encode_command(DeleteRangeOp(b"", None)))
        self.put("f")
        child = await self.watch("--from", "7", "--json")
        await until(lambda: child.out.count(b"\n") == 2)
        await self.interrupt(child)
        entry, other = map(json.loads, child.out.splitlines())
        self.assertEqual([change["key"] for change in entry.pop("changes")], list("abcde"))
        self.assertEqual((entry, other["seq"]), ({"kind": "change", "seq": 7}, 8))

    async def test_start_beyond_the_log_shows_a_gap_and_continues(self) -> None:
        self.put("a", "1")
        child = await self.watch("--from", "9")
        await until(lambda: child.out.count(b"\n") == 2)
        await self.interrupt(child)
        gap, change = child.out.decode().splitlines()
        self.assertIn("seq 9 is beyond the end of the log", gap)
        self.assertEqual(change.split(), ["2", "set", "a", "1"])

    async def test_gap(self) -> None:
        data = b'event: gap\ndata: {"kind": "gap", "asked": 4, "oldest": 90}\n\n'
        answer = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n" + data
        _, out, _ = await self.run_here("kv", "watch", "--from", "4", node=self.canned(answer))
        self.assertEqual(out, b"(entries 4 to 90, that one excluded, are not known any more: list the keys)\n")


class Txn(KeyCase):
    """``vbcast kv txn``."""

    async def test_both_ways(self) -> None:
        body = {
            "if": [{"key": "leader", "version": 0}],
            "then": [{"put": "leader", "value": "n1"}, {"list": ""}, {"delete": "x"}],
            "else": [{"get": "leader"}, {"get": "x"}],
        }
        text = json.dumps(body).encode()
        out = await self.text("kv", "txn", "-", stdin=text)
        self.assertEqual(out, "the conditions hold\nleader: version 2\nleader: version 2  n1\ndeleted: 0\n")
        path = Path(self.mktemp())
        path.write_bytes(text)
        code, printed, error = await self.run_here("kv", "txn", str(path))
        self.assertEqual((code, error), (1, ""))
        self.assertEqual(printed, b"the conditions do not hold\nleader: version 2  n1\nx: not there\n")
        code, printed, _ = await self.run_here("--json", "kv", "txn", "-", stdin=text)
        self.assertEqual((code, json.loads(printed)["results"][0]["value"]), (1, "n1"))

    async def test_failures(self) -> None:
        await self.fails(2, "kv", "txn", "-", says="then[0]: Expected `str`", stdin=b'{"then": [{"put": 5}]}')
        await self.fails(2, "kv", "txn", "-", says="not JSON", stdin=b"put a 5")
        await self.fails(2, "kv", "txn", "/no/such/file", says="cannot read '/no/such/file'")
        self.node.failure = OutcomeUnknown("node 2 is silent", (2,))
        _, _, error = await self.run_here("kv", "txn", "-", stdin=b'{"then": [{"delete": "a"}]}')
        self.assertIn("--request-id", error)


class Lease(KeyCase):
    """``vbcast kv lease``."""

    async def test_life(self) -> None:
        lease = (await self.text("kv", "lease", "grant", "30s")).strip()
        await self.text("kv", "put", "a", "1", "--lease", lease)
        self.assertEqual(await self.text("kv", "lease", "show", lease), f"lease {lease}: 30s of 30s left\na\n")
        self.assertEqual(await self.text("kv", "lease", "keep", lease), f"lease {lease}: 30s of 30s left\n")
        self.assertEqual((await self.to_json("kv", "lease", "list"))["leases"][0]["lease"], int(lease))
        await self.text("kv", "lease", "revoke", lease)
        self.assertEqual(await self.text("kv", "lease", "list"), "there are no leases\n")
        await self.fails(1, "kv", "get", "a", says="there is no key")
        for word in ("show", "keep", "revoke"):
            await self.fails(1, "kv", "lease", word, lease, says="it has run out, was revoked, or never was")

    async def test_own_id(self) -> None:
        self.assertEqual(await self.text("kv", "lease", "grant", "1m", "--id", "7"), "7\n")
        await self.fails(1, "kv", "lease", "grant", "1m", "--id", "7", says="there is a lease of that id")

    async def test_usage(self) -> None:
        await self.fails(2, "kv", "lease", "grant", "1500ms", says="expected whole seconds, got 1500ms")
        await self.fails(2, "kv", "lease", "grant", "500ms", says="at least 1s")
        await self.fails(2, "kv", "lease", "show", "abc", says="expected the id of a lease, a number that vbcast kv")


class Lock(KeyCase):
    """``vbcast kv lock``, as a process."""

    SHOW = ("/bin/sh", "-c", 'echo "$VBCAST_LOCK_KEY $VBCAST_LOCK_TOKEN"; exit 7')
    HOLD = ("/bin/sh", "-c", "trap 'exit 5' TERM; echo held; while kill -0 $PPID; do sleep 0.05; done")

    def keys(self) -> list[str]:
        """Who has the lock, or waits for it."""
        return [key for key, _, _ in self.node.kv.items("backup/")]

    async def hold(self, *words: str) -> Child:
        child = self.start("kv", "lock", *words, "backup", *self.HOLD)
        await until(lambda: child.out == b"held\n")
        return child

    async def end(self, holder: Child) -> None:
        holder.transport.signalProcess("TERM")
        self.assertEqual(await holder.done, 5)

    async def test_done(self) -> None:
        """The command has the key and the token, its exit code counts, and the lock is free at once."""
        child = self.start("kv", "lock", "backup", *self.SHOW)
        self.assertEqual((await child.done, child.err), (7, b""))
        key, token = child.out.split()
        self.assertEqual((key[:7], token), (b"backup/", b"2"))
        self.assertEqual((self.keys(), self.node.kv.lease_times()), ([], {}))

    async def test_usage(self) -> None:
        """The command goes behind two dashes, and options before the name."""
        child = self.start("kv", "lock", "--wait", "1s", "backup", "--", *self.SHOW)
        self.assertEqual((await child.done, child.err), (7, b""))
        for words, says in (
            (("backup",), "Missing argument"),
            (("", "--", "true"), "the name of the lock is empty"),
            (("backup", "--"), "the command is missing behind --"),
            (("backup", "--wait", "1s", "--", "true"), "--wait stands behind the name of the lock: options go before"),
        ):
            await self.fails(2, "kv", "lock", *words, says=says)

    async def test_condition(self) -> None:
        """What a holder changes can depend on its key, as the page shows it."""
        page = (ROOT / "docs" / "development/key-value-store.md").read_text()
        (example,) = re.findall(r"^(echo .*?)vbcast kv txn -$", page, re.DOTALL | re.MULTILINE)
        command = f"{example}{sys.executable} -m txvbcast.cli.main kv txn -"
        child = self.start("kv", "lock", "backup", "/bin/sh", "-c", command)
        self.assertEqual((await child.done, child.err), (0, b""))
        self.assertEqual(self.node.kv.get("backup-of"), (b"tuesday", 4))

    async def test_one_after_the_other(self) -> None:
        """In the order in which they came, with tokens that rise."""
        first = await self.hold()
        waiting = []
        for count in (2, 3):
            waiting.append(self.start("kv", "lock", "--json", "backup", *self.SHOW))
            await until(lambda count=count: len(self.keys()) == count and len(self.node.kv._listeners) == count - 1)
        await self.end(first)
        tokens = []
        for child in waiting:
            self.assertEqual(await child.done, 7)
            tokens.append(json.loads(child.out)["token"])
        self.assertEqual(tokens, sorted(tokens))
        self.assertEqual((len(set(tokens)), self.keys()), (2, []))

    async def test_taken(self) -> None:
        """Whoever does not want to wait hears who has it, and leaves nothing behind."""
        holder = await self.hold()
        for wait in ("0s", "50ms"):
            child = self.start("kv", "lock", "--wait", wait, "backup", "true")
            self.assertEqual(await child.done, 1)
            self.assertIn(b"the lock 'backup' is not free", child.err)
            self.assertIn(f"process {holder.transport.pid} is before".encode(), child.err)
        self.assertEqual(len(self.keys()), 1)
        await self.end(holder)

    async def test_lost(self) -> None:
        """The command is told to end when the lease is gone."""
        child = await self.hold("--ttl", "1s")
        (lease,) = self.node.kv.lease_times()
        self.node.submit("kv", encode_command(RevokeLease(lease)))
        self.assertEqual(await child.done, 5)
        self.assertIn(b"the lock backup was lost while the command ran: there is no lease", child.err)

    async def test_lost_while_waiting(self) -> None:
        holder = await self.hold()
        child = self.start("kv", "lock", "--ttl", "1s", "backup", "true")
        await until(lambda: len(self.keys()) == 2)
        self.node.submit("kv", encode_command(RevokeLease(list(self.node.kv.lease_times())[-1])))
        self.assertEqual(await child.done, 1)
        self.assertIn(b"the lock 'backup' was not got: there is no lease", child.err)
        await self.end(holder)

    async def test_interrupted(self) -> None:
        """Nobody has to wait for one who has given up."""
        holder = await self.hold()
        for signal, code in (("INT", 130), ("TERM", 143)):
            child = self.start("kv", "lock", "backup", "true")
            await until(lambda: self.node.kv._listeners)
            child.transport.signalProcess(signal)
            self.assertEqual(await child.done, code)
            self.assertEqual(len(self.keys()), 1)
            await until(lambda: not self.node.kv._listeners)
        await self.end(holder)

    async def test_another_node(self) -> None:
        """The lock is held through whichever node answers."""
        other = HttpApi(self.node, 2, reactor, self.node.kv, leases=self.node.leases)
        port = reactor.listenTCP(0, other.site, interface="127.0.0.1")
        self.addCleanup(other.close)
        child = await self.hold("--ttl", "1s", "--node", f"127.0.0.1:{port.getHost().port},{self.url}")
        await port.stopListening()
        kept = len(self.node.leases.kept)
        await until(lambda: len(self.node.leases.kept) > kept + 3)
        await self.end(child)


class Early(CliCase):
    """While a member may run an earlier program."""

    async def test_refused(self) -> None:
        await self.fails(1, "kv", "lease", "grant", "5s", says="start every node with the version")
        await self.fails(1, "kv", "lock", "x", "true", says="start every node with the version")
        await self.fails(1, "kv", "txn", "-", says="start every node with the version", stdin=b"{}")
        await self.fails(1, "kv", "watch", says="start every node with the version that this one has")
