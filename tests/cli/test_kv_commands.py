"""Tests of ``vbcast kv watch``, ``txn``, ``lease`` and ``lock``."""

import json
import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace

from twisted.internet import reactor
from twisted.internet.defer import Deferred, fail
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from tests import ROOT
from tests.api.fake_node import Revisions
from tests.cli.cli_case import Child, CliCase
from tests.kv.contents import lease_times
from tests.polling import until
from tests.tiers import extended
from txvbcast.api.http.app import HttpApi
from txvbcast.cli.kv import watch
from txvbcast.errors import NoQuorum, OutcomeUnknown
from txvbcast.kv import reader
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import DeleteRangeOp, RevokeLease, encode_command

STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
NO_QUORUM = '{"type": "urn:txvbcast:error:no-quorum", "detail": "cut off"}'


class KeyCase(Revisions, CliCase):
    """A test case whose node has a key-value store with revisions."""


class WatchTests(KeyCase):
    async def watch(self, *words: str) -> Child:
        child = self.start("kv", "watch", *words)
        await until(lambda: self.node.kv._listeners)
        return child

    async def interrupt(self, child: Child) -> None:
        child.transport.signalProcess("INT")
        self.assertEqual((await child.done, child.err), (0, b""))

    async def test_text_output_shows_changes_under_the_prefix(self) -> None:
        child = await self.watch("--prefix", "a/")
        for key, value in (("a/1", "one\x1b[2J"), ("b", ""), ("a/2", b"\xff")):
            self.put(key, value)
        self.node.submit("kv", delete_payload("a/1"))
        await until(lambda: child.out.count(b"\n") == 3)
        await self.interrupt(child)
        lines = ["2  set      a/1  one\\x1b[2J", "4  set      a/2  (bytes)", "5  deleted  a/1"]
        self.assertEqual([line.strip() for line in child.out.decode().splitlines()], lines)

    async def test_json_output_has_one_entry_per_line_from_the_given_seq(self) -> None:
        for key in "abc":
            self.put(key)
        child = await self.watch("--from", "3", "--json")
        await until(lambda: child.out.count(b"\n") == 2)
        self.put("d")
        await until(lambda: child.out.count(b"\n") == 3)
        await self.interrupt(child)
        self.assertEqual([json.loads(line)["seq"] for line in child.out.splitlines()], [3, 4, 5])

    async def test_node_shutdown_prints_the_position_to_resume_from(self) -> None:
        head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
        for events, says in (
            (b"id: 7\n\n", "the node is shutting down; resume with --from 8 on any node"),
            (b"id: 7\n\nid: 8\nevent: ch", "; resume with --from 8 on any node"),
            (b"", "the node is shutting down\n"),
        ):
            code, _, error = await self.run_here("kv", "watch", node=self.canned(head + events))
            self.assertEqual((code, says in error), (3, True), error)

    async def test_failover_neither_loses_nor_repeats_events(self) -> None:
        leaving = HttpApi(self.node, 2, reactor, self.node.service(reactor))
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

    async def test_watch_resumes_on_the_next_node_when_its_node_loses_the_quorum(self) -> None:
        for key in "abc":
            self.put(key)
        cut_off = self.canned(STREAM + b"id: 2\n\nevent: error\ndata: %s\n\n" % NO_QUORUM.encode())
        child = await self.watch("--json", "--node", f"{cut_off},{self.url}")
        await until(lambda: child.out.count(b"\n") == 2)
        await self.interrupt(child)
        self.assertEqual([json.loads(line)["seq"] for line in child.out.splitlines()], [3, 4])

    async def test_watch_on_the_only_node_waits_for_a_quorum(self) -> None:
        pauses = []

        def sleep(delay_s: float) -> None:
            pauses.append(delay_s)
            if len(pauses) == 3:
                raise KeyboardInterrupt

        self.patch(watch, "time", SimpleNamespace(sleep=sleep))
        self.assertEqual(await self.text("kv", "watch", node=self.answering(NO_QUORUM, "503 No")), "")
        self.assertEqual(pauses, [watch.RETRY_S] * 3)

    async def test_incomplete_message_is_not_printed(self) -> None:
        data = b'id: 7\n\nid: 8\ndata: {"kind": "change", "seq": 8, "changes": [{"key": "a"}]}\n'
        code, out, error = await self.run_here("kv", "watch", node=self.canned(STREAM + data))
        self.assertEqual((code, out, "--from 8 " in error), (3, b"", True))

    async def test_entry_sent_in_parts_is_printed_as_one(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 2)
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

    async def test_start_beyond_a_restored_log_shows_a_gap_and_continues(self) -> None:
        self.node.kv.jump_revision(0, 1)
        self.put("a", "1")
        child = await self.watch("--from", "9")
        await until(lambda: child.out.count(b"\n") == 2)
        await self.interrupt(child)
        gap, change = child.out.decode().splitlines()
        self.assertIn("seq 9 is beyond the end of the log", gap)
        self.assertEqual(change.split(), ["2", "set", "a", "1"])

    async def test_compacted_start_is_reported_as_a_gap(self) -> None:
        data = b'event: gap\ndata: {"kind": "gap", "asked": 4, "oldest": 90}\n\n'
        answer = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n" + data
        _, out, _ = await self.run_here("kv", "watch", "--from", "4", node=self.canned(answer))
        self.assertEqual(out, b"(entries from 4 to before 90 have been compacted: list the keys)\n")


class NoQuorumTests(KeyCase):
    async def test_commands_move_on_from_a_node_without_a_quorum(self) -> None:
        nodes = f"{self.answering(NO_QUORUM, '503 No')},{self.url}"
        await self.text("kv", "lease", "grant", "30s", "--id", "7", node=nodes)
        await self.text("kv", "lease", "keep-alive", "7", node=nodes)
        await self.text("kv", "put", "a", "one", node=nodes)
        for words in (("get", "a"), ("list",), ("export",)):
            self.assertIn("one", await self.text("kv", *words, node=nodes))

    async def test_missing_quorum_is_reported_rather_than_an_unreachable_node(self) -> None:
        nodes = f"{self.answering(NO_QUORUM, '503 No')},{self.canned(None)}"
        await self.fails(3, "kv", "get", "a", says="cut off", node=nodes)

    async def test_write_with_an_unknown_outcome_is_not_repeated(self) -> None:
        unknown = self.answering(NO_QUORUM.replace("no-quorum", "outcome-unknown"), "504 No")
        await self.fails(4, "kv", "put", "a", "1", says="--request-id", node=f"{unknown},{self.url}")
        self.assertIsNone(self.node.kv.get("a"))


class TxnTests(KeyCase):
    async def test_conditions_select_the_branch_and_the_exit_code(self) -> None:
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
        self.assertEqual(printed, b"the conditions do not hold\nleader: version 2  n1\nx: not found\n")
        code, printed, _ = await self.run_here("--json", "kv", "txn", "-", stdin=text)
        self.assertEqual((code, json.loads(printed)["results"][0]["value"]), (1, "n1"))

    async def test_byte_order_mark_is_ignored_only_at_the_start_of_the_file(self) -> None:
        path = Path(self.mktemp())
        path.write_text('{"then": [{"put": "a", "value": "\ufeffb"}, {"get": "a"}]}\r\n', "utf-8-sig")
        for name in str(path), "-":
            document = await self.to_json("kv", "txn", name, stdin=path.read_bytes())
            self.assertEqual(document["results"][1]["value"], "\ufeffb")

    async def test_settle_exits_as_the_transaction_has_done(self) -> None:
        text = json.dumps({"if": [{"key": "lock", "version": 0}], "then": [{"put": "lock", "value": ""}]}).encode()
        for name, expected in ("first", 0), ("second", 1):
            code, _, _ = await self.run_here("kv", "txn", "-", "--request-id", name, stdin=text)
            self.assertEqual((code, (await self.run_here("settle", name))[0]), (expected, expected))

    async def test_invalid_input_and_unknown_outcome_are_reported(self) -> None:
        await self.fails(2, "kv", "txn", "-", says="stdin: then[0]: Expected `str`", stdin=b'{"then": [{"put": 5}]}')
        await self.fails(2, "kv", "txn", "-", says="stdin is not JSON", stdin=b"put a 5")
        path = Path(self.mktemp())
        path.write_text('{"if": [{"key": "a", "version": "0"}]}')
        await self.fails(2, "kv", "txn", str(path), says=f"vbcast: {path}: Expected `int | null`, got `str`")
        await self.fails(2, "kv", "txn", "/no/such/file", says="cannot read '/no/such/file'")
        self.node.failure = OutcomeUnknown("node 2 is silent", (2,))
        _, _, error = await self.run_here("kv", "txn", "-", stdin=b'{"then": [{"delete": "a"}]}')
        self.assertIn("--request-id", error)


class LeaseTests(KeyCase):
    async def test_lease_can_be_granted_renewed_listed_and_revoked(self) -> None:
        lease = (await self.text("kv", "lease", "grant", "30s")).strip()
        await self.text("kv", "put", "a", "1", "--lease", lease)
        self.assertEqual(await self.text("kv", "lease", "show", lease), f"lease {lease}: 30s of 30s left\na\n")
        self.assertEqual(await self.text("kv", "lease", "keep-alive", lease), f"lease {lease}: 30s of 30s left\n")
        self.assertEqual((await self.to_json("kv", "lease", "list"))["leases"][0]["lease"], int(lease))
        await self.text("kv", "lease", "revoke", lease)
        self.assertEqual(await self.text("kv", "lease", "list"), "there are no leases\n")
        await self.fails(1, "kv", "get", "a", says="key 'a' not found")
        for word in ("show", "keep-alive", "revoke"):
            await self.fails(1, "kv", "lease", word, lease, says="it has expired, was revoked, or never existed")

    async def test_keep_alive_renews_once_and_has_no_other_name(self) -> None:
        lease = (await self.text("kv", "lease", "grant", "30s")).strip()
        await self.fails(2, "kv", "lease", "keep", lease, says="No such command 'keep'")
        await self.text("kv", "lease", "keep-alive", lease)
        self.assertEqual(len(self.node.leases.kept), 1)

    async def test_chosen_lease_id_must_be_unused(self) -> None:
        self.assertEqual(await self.text("kv", "lease", "grant", "1m", "--id", "7"), "7\n")
        await self.fails(1, "kv", "lease", "grant", "1m", "--id", "7", says="a lease with that ID already exists")

    async def test_invalid_ttl_or_id_is_a_usage_error(self) -> None:
        await self.fails(2, "kv", "lease", "grant", "1500ms", says="expected whole seconds, got 1500ms")
        await self.fails(2, "kv", "lease", "grant", "500ms", says="at least 1s")
        await self.fails(2, "kv", "lease", "show", "abc", says="expected the id of a lease, a number that vbcast kv")


class Silence(Resource):
    """A resource that never responds."""

    def render(self, request: object) -> int:
        return NOT_DONE_YET


@extended
class LockTests(KeyCase):
    """Tests of ``vbcast kv lock``, as a process."""

    SHOW = ("/bin/sh", "-c", 'echo "$VBCAST_LOCK_KEY $VBCAST_LOCK_TOKEN"; exit 7')
    HOLD = ("/bin/sh", "-c", "trap 'exit 5' TERM; echo held; while kill -0 $PPID; do sleep 0.05; done")

    def keys(self) -> list[str]:
        """Return the keys of the lock's holder and waiters."""
        return [key for key, _, _ in self.node.kv.items("backup/")]

    async def hold(self, *words: str) -> Child:
        child = self.start("kv", "lock", *words, "backup", *self.HOLD)
        await until(lambda: child.out == b"held\n")
        return child

    async def end(self, holder: Child) -> None:
        holder.transport.signalProcess("TERM")
        self.assertEqual(await holder.done, 5)

    async def test_command_gets_key_and_token_and_the_lock_is_released_on_exit(self) -> None:
        child = self.start("kv", "lock", "backup", *self.SHOW)
        self.assertEqual((await child.done, child.err), (7, b""))
        key, token = child.out.split()
        self.assertEqual((key[:7], token), (b"backup/", b"2"))
        self.assertEqual((self.keys(), lease_times(self.node.kv)), ([], {}))

    async def test_background_process_outlives_the_lock_only_on_request(self) -> None:
        script = "(while kill -0 $PPID; do sleep 0.05; done 2>/dev/null; echo alive) &"
        for option, code, output in (("--kill-after=100ms", 1, b""), ("--keep-background", 0, b"alive\n")):
            child = self.start("kv", "lock", option, "backup", "/bin/sh", "-c", script)
            self.assertEqual((await child.done, child.out, self.keys()), (code, output, []))
            self.assertEqual(b"vbcast: the job may be incomplete: " in child.err, bool(code))

    async def start_filter(self, path: str, ttl: str) -> Child:
        """Start a command that exits with 0, and leaves a process in its group until the file ``path`` exists."""
        wait = f"while kill -0 $$ 2>&-; do sleep 0.05; done; echo alone; until [ -e {path} ]; do sleep 0.05; done"
        words = ("--ttl", ttl, "--kill-after", "never", "backup", "/bin/sh", "-c", f"({wait}; echo finished) &")
        child = self.start("kv", "lock", *words)
        await until(lambda: child.out or child.err)
        return child

    async def test_lock_is_held_and_renewed_while_the_group_finishes(self) -> None:
        path = Path(self.mktemp()).absolute()
        child = await self.start_filter(str(path), "9s")
        self.node.leases.kept.clear()
        await until(lambda: self.node.leases.kept or child.err)
        self.assertEqual(len(self.keys()), 1)
        path.touch()
        self.assertEqual((await child.done, child.out, child.err, self.keys()), (0, b"alone\nfinished\n", b"", []))

    async def test_loss_while_the_group_finishes_ends_it_and_fails(self) -> None:
        child = await self.start_filter("/no/such/file", "3s")
        self.node.leases.holding = True
        self.assertEqual((await child.done, child.out), (1, b"alone\n"))
        self.assertRegex(child.err, rb"(?s)the job may be incomplete: .*the lock backup was lost")

    async def test_next_holder_starts_only_when_a_job_under_timeout_has_ended(self) -> None:
        """The next holder's command fails if the job still has the lock on a file."""
        path = os.path.abspath(self.mktemp())
        script = f"timeout 120 flock {path} sh -c 'echo held; exec sleep 120'; :"
        holder = self.start("kv", "lock", "backup", "/bin/sh", "-c", script)
        await until(lambda: holder.out)
        waiter = self.start("kv", "lock", "backup", "flock", "--nonblock", path, "true")
        await until(lambda: len(self.keys()) == 2)
        holder.transport.signalProcess("TERM")
        self.assertEqual((await waiter.done, await holder.done), (0, 143))

    async def test_command_that_succeeds_after_an_unnoticed_loss_fails(self) -> None:
        script = f'{sys.executable} -m txvbcast.cli.main kv delete "$VBCAST_LOCK_KEY"'
        child = self.start("kv", "lock", "--json", "--ttl", "1h", "backup", "/bin/sh", "-c", script)
        self.assertEqual((await child.done, lease_times(self.node.kv)), (1, {}))
        document = json.loads(child.out)
        self.assertEqual((document["exit_code"], "was deleted" in document["lost"]), (1, True))
        self.assertIn(b"the lock backup was lost while the command ran", child.err)

    async def test_busy_lock_has_an_exit_code_of_its_own_on_request(self) -> None:
        words = ("kv", "lock", "--wait", "0s", "--busy-exit-code", "75", "--json", "backup")
        self.assertEqual(await self.start(*words, "false").done, 1)
        holder = await self.hold()
        child = self.start(*words, "true")
        self.assertEqual((await child.done, json.loads(child.out)["lock"]), (75, "backup"))
        await self.end(holder)  # its renewal could take the failure
        self.node.failure = NoQuorum("cut off")
        child = self.start(*words, "true")
        self.assertEqual((await child.done, b"cut off" in child.err), (3, True))

    async def test_frozen_node_is_skipped(self) -> None:
        """The node passes the health check, and responds to nothing else."""
        frozen = HttpApi(self.node, 2, reactor, self.node.service(reactor))
        find = frozen.site.getResourceFor
        frozen.site.getResourceFor = lambda request: find(request) if request.method == b"GET" else Silence()
        port = reactor.listenTCP(0, frozen.site, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.addCleanup(frozen.close)
        child = self.start("kv", "lock", "--node", f"127.0.0.1:{port.getHost().port},{self.url}", "backup", *self.SHOW)
        self.assertEqual((await child.done, child.err), (7, b""))

    async def test_signalled_command_is_killed_after_the_given_time(self) -> None:
        script = "trap '' TERM; echo held; sleep 9"  # it would end before the default time
        child = self.start("kv", "lock", "--kill-after", "0s", "backup", "/bin/sh", "-c", script)
        await until(lambda: child.out == b"held\n")
        child.transport.signalProcess("TERM")
        self.assertEqual(await child.done, 137)
        await self.fails(2, "kv", "lock", "--kill-after", "soon", "backup", "true", says="--kill-after")

    async def test_lost_lock_kills_the_command_even_if_signals_never_do(self) -> None:
        script = "trap 'echo busy' TERM; echo held; while kill -0 $PPID; do sleep 0.05; done"
        child = self.start("kv", "lock", "--ttl", "3s", "--kill-after", "never", "backup", "/bin/sh", "-c", script)
        await until(lambda: child.out == b"held\n")
        child.transport.signalProcess("TERM")
        await until(lambda: b"busy" in child.out)
        self.node.leases.holding = True
        self.assertEqual(await child.done, 137)
        self.assertIn(b"was lost", child.err)

    async def test_options_must_precede_the_name_and_a_command_is_required(self) -> None:
        child = self.start("kv", "lock", "--wait", "1s", "backup", "--", *self.SHOW)
        self.assertEqual((await child.done, child.err), (7, b""))
        for words, says in (
            (("backup",), "Missing argument"),
            (("", "--", "true"), "the name of the lock is empty"),
            (("j" * 600, "true"), "lock name must be 1 to"),
            (("backup", "--"), "the command is missing after --"),
            (("backup", "--wait", "1s", "--", "true"), "--wait follows the lock name: put options before"),
        ):
            await self.fails(2, "kv", "lock", *words, says=says)

    async def test_documented_transaction_can_depend_on_the_lock_key(self) -> None:
        page = (ROOT / "docs" / "development/key-value-store.md").read_text()
        (example,) = re.findall(r"^(echo .*?)vbcast kv txn -$", page, re.DOTALL | re.MULTILINE)
        command = f"{example}{sys.executable} -m txvbcast.cli.main kv txn -"
        child = self.start("kv", "lock", "backup", "/bin/sh", "-c", command)
        self.assertEqual((await child.done, child.err), (0, b""))
        self.assertEqual(self.node.kv.get("backup-of"), (b"tuesday", 4))

    async def test_waiters_acquire_in_order_with_rising_tokens(self) -> None:
        first = await self.hold()
        waiting = []
        for count in (2, 3):
            waiting.append(self.start("kv", "lock", "--json", "backup", *self.SHOW))
            await until(lambda count=count: len(self.keys()) == count and len(self.keys_service.watches) == count - 1)
        await self.end(first)
        tokens = []
        for child in waiting:
            self.assertEqual(await child.done, 7)
            tokens.append(json.loads(child.out)["token"])
        self.assertEqual(tokens, sorted(tokens))
        self.assertEqual((len(set(tokens)), self.keys()), (2, []))

    async def test_wait_timeout_names_the_holder_and_leaves_no_key(self) -> None:
        holder = await self.hold()
        for wait in ("0s", "50ms"):
            child = self.start("kv", "lock", "--wait", wait, "backup", "true")
            self.assertEqual(await child.done, 1)
            self.assertIn(b"the lock 'backup' is not free", child.err)
            self.assertIn(f"process {holder.transport.pid} is ahead in the queue".encode(), child.err)
        self.assertEqual(len(self.keys()), 1)
        await self.end(holder)

    async def check_other_keys_block_nobody(self, count: int) -> None:
        nested = self.start("kv", "lock", "backup/of/ann", *self.HOLD)
        await until(lambda: nested.out)
        for number in range(count):
            self.node.submit("kv", put_payload(f"backup/!{number}", b"data"))
        holder = await self.hold("--wait", "0s")
        revision = self.node.kv.store.revision
        refused = self.start("kv", "lock", "--wait", "0s", "backup", "true")
        self.assertEqual((await refused.done, self.node.kv.store.revision), (1, revision))
        self.assertIn(f"process {holder.transport.pid} is ahead in the queue".encode(), refused.err)
        waiter = self.start("kv", "lead", "backup", *self.SHOW)
        await until(lambda: len(self.keys_service.watches) == 1)
        await self.end(holder)
        self.assertEqual(await waiter.done, 7)
        await self.end(nested)

    async def test_data_and_other_names_block_nobody_and_a_refusal_writes_no_key(self) -> None:
        await self.check_other_keys_block_nobody(1)

    async def test_holder_is_found_beyond_the_first_page_of_keys(self) -> None:
        self.patch(reader, "KEYS_MAX", 3)
        await self.check_other_keys_block_nobody(5)

    async def test_waiter_sees_a_release_that_follows_its_join_in_the_same_entry(self) -> None:
        holder = await self.hold()
        firsts, add = [], self.keys_service.watches.add
        self.patch(self.keys_service.watches, "add", lambda *given: firsts.append(given[1].next) or add(*given))
        waiter = self.start("kv", "lock", "backup", "true")
        await until(lambda: firsts)
        self.assertEqual(firsts[0], max(version for _, _, version in self.node.kv.items("backup/")))
        await self.end(holder)
        self.assertEqual(await waiter.done, 0)

    async def test_key_that_loses_its_lease_terminates_the_command_and_frees_the_lock(self) -> None:
        child = await self.hold("--ttl", "6s")
        self.node.submit("kv", put_payload(*self.keys(), b""))
        successor = self.start("kv", "lock", "--wait", "0s", "backup", "true")
        self.assertEqual((await successor.done, await child.done), (0, 5))
        self.assertIn(b"was written without its lease", child.err)

    async def test_lost_lease_terminates_the_command(self) -> None:
        child = await self.hold("--ttl", "1s")
        (lease,) = lease_times(self.node.kv)
        self.node.submit("kv", encode_command(RevokeLease(lease)))
        self.assertEqual(await child.done, 5)
        by_renewal_or_read = rb"(the key .* was deleted, or )?lease \d+ has expired or was revoked"
        self.assertRegex(child.err, rb"the lock backup was lost while the command ran: " + by_renewal_or_read)

    async def test_deleted_key_terminates_the_command(self) -> None:
        child = await self.hold("--ttl", "4s")
        (key,) = self.keys()
        self.node.submit("kv", delete_payload(key))
        self.assertEqual(await child.done, 5)
        self.assertIn(f"was lost while the command ran: the key '{key}' was deleted".encode(), child.err)

    async def test_reads_of_the_key_that_fail_or_hang_are_no_loss(self) -> None:
        child = await self.hold("--ttl", "4s")
        reads = []

        def read_barrier(timeout_s: float) -> Deferred[int]:
            reads.append(timeout_s)
            return fail(NoQuorum("cut off")) if len(reads) == 1 else Deferred()

        self.patch(self.node, "read_barrier", read_barrier)
        await until(lambda: len(reads) > 3)
        await self.end(child)
        self.assertNotIn(b"was lost", child.err)

    async def test_signals_end_the_wait_for_a_silent_node_after_the_command(self) -> None:
        """The first ends the read of the key, and the second the release."""
        child = await self.hold("--ttl", "1h")
        requests = self.node.holding = []
        for count in (1, 2):
            child.transport.signalProcess("TERM")
            await until(lambda count=count: len(requests) == count)
        child.transport.signalProcess("TERM")
        self.assertEqual(await child.done, 5)
        self.assertRegex(child.err, rb"vbcast: interrupted while releasing the lock; lease \d+ will expire within")

    async def test_holder_that_cannot_renew_kills_a_command_that_ignores_sigterm(self) -> None:
        child = self.start("kv", "lock", "--ttl", "1s", "backup", "/bin/sh", "-c", "trap '' TERM; echo held; sleep 60")
        await until(lambda: child.out == b"held\n")
        self.node.leases.holding = True
        self.assertEqual(await child.done, 128 + 9)
        self.assertIn(b"could not be renewed within its TTL of 1s", child.err)

    async def test_lease_lost_while_waiting_fails_the_lock(self) -> None:
        holder = await self.hold()
        child = self.start("kv", "lock", "--ttl", "1s", "backup", "true")
        await until(lambda: len(self.keys()) == 2)
        self.node.submit("kv", encode_command(RevokeLease(list(lease_times(self.node.kv))[-1])))
        self.assertEqual(await child.done, 1)
        self.assertRegex(child.err, rb"cannot acquire lock 'backup': lease \d+ has expired or was revoked")
        await self.end(holder)

    async def test_waiter_whose_key_is_deleted_is_told_so(self) -> None:
        holder = await self.hold()
        (held,) = self.keys()
        child = self.start("kv", "lock", "backup", "true")
        await until(lambda: len(self.keys()) == 2)
        (key,) = set(self.keys()) - {held}
        self.node.submit("kv", delete_payload(key))
        await self.end(holder)
        self.assertEqual(await child.done, 1)
        self.assertEqual(child.err.decode(), f"vbcast: cannot acquire lock 'backup': the key '{key}' was deleted\n")

    async def test_interrupted_waiter_leaves_the_queue(self) -> None:
        holder = await self.hold()
        for signal, code in (("INT", 130), ("TERM", 143), ("HUP", 129)):
            child = self.start("kv", "lock", "backup", "true")
            await until(lambda: self.node.kv._listeners)
            child.transport.signalProcess(signal)
            self.assertEqual(await child.done, code)
            self.assertEqual(len(self.keys()), 1)
            await until(lambda: not self.node.kv._listeners)
        await self.end(holder)

    async def test_lease_renewal_fails_over_to_another_node(self) -> None:
        other = HttpApi(self.node, 2, reactor, self.node.service(reactor))
        port = reactor.listenTCP(0, other.site, interface="127.0.0.1")
        self.addCleanup(other.close)
        child = await self.hold("--ttl", "4s", "--node", f"127.0.0.1:{port.getHost().port},{self.url}")
        await port.stopListening()
        kept = len(self.node.leases.kept)
        await until(lambda: len(self.node.leases.kept) > kept + 3)
        await self.end(child)


class UnappliedLogTests(CliCase):
    """Tests on a node that has not applied the entry that gives the store its revisions."""

    async def test_lease_lock_txn_and_watch_are_rejected(self) -> None:
        await self.fails(1, "kv", "lease", "grant", "5s", says="not available yet: this node has not caught up")
        lock = self.start("kv", "lock", "x", "true")  # it handles signals, which needs the main thread
        self.assertEqual((await lock.done, b"not available yet: this node has not caught up" in lock.err), (1, True))
        await self.fails(1, "kv", "txn", "-", says="not available yet: this node has not caught up", stdin=b"{}")
        await self.fails(1, "kv", "watch", says="not available yet: this node has not caught up")
