"""Tests of ``examples/minimal_follower.py``, which runs as the third member beside two real nodes."""

import ast
import contextlib
import json
import runpy
import shutil
import socket
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import yaml
from twisted.trial import unittest

from tests import ROOT
from tests.cli.invocation import vbcast
from tests.cluster.forked import ForkedCluster, ForkedNode
from tests.cluster.running import POLL_INTERVAL_S, ProgramNode, tolerate_stalls
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, tree_of
from tests.tiers import extended, sensitive, thorough
from txvbcast.conformance.catalog import all_cases
from txvbcast.conformance.report import to_text
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import run_cases
from txvbcast.conformance.target import DEFAULT_COMMAND, PLACEHOLDER, Target
from txvbcast.deploy.local_cluster import TIMEOUT_S
from txvbcast.store.sqlite import dump
from txvbcast.wire.messages import LEVEL, OPCODES, Entry

EXAMPLE = ROOT / "examples" / "minimal_follower.py"
MODES = ("broadcast", "2pc", "3pc")
#: An adapter command that reports one VM change while the file ``change`` exists, and writes the response to ``go``.
REPORTER = """
import json, os, select, sys
from pathlib import Path

def wait_until(exists):
    while Path("change").exists() != exists:
        if select.select([0], [], [], 0.02)[0] and not os.read(0, 4096):
            sys.exit()

wait_until(True)
begin = {"event": "begin", "id": "a", "kind": "snapshot", "facts": {"expected_s": 90}, "holdable": True, "hold": "1m"}
print(json.dumps(begin), flush=True)
Path("go.new").write_text(input())
Path("go.new").rename("go")
wait_until(False)
print(json.dumps({"event": "end", "id": "a"}), flush=True)
sys.stdin.read()
"""


def use_example(cluster: ForkedCluster, argv: list[str]) -> ProgramNode:
    """Replace node 3 with the example, which runs ``argv`` as its adapter command."""
    node = cluster[3]
    with node.config.open("a") as config:
        config.write(f"adapters: {json.dumps([{'plugin': 'command', 'options': {'argv': argv}}])}\n")
    words = (str(EXAMPLE), "--config", str(node.config))
    cluster.nodes[3] = ProgramNode(3, node.config, node.data_dir, node.log, node.api, words=words)
    return cluster[3]


class ProgramTests(unittest.SynchronousTestCase):
    """The example's imports, and its errors for a configuration that it cannot use."""

    def test_example_imports_only_the_standard_library_msgspec_and_yaml(self) -> None:
        nodes = list(ast.walk(ast.parse(EXAMPLE.read_text())))
        modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
        modules += [node.module or "." for node in nodes if isinstance(node, ast.ImportFrom)]
        packages = {module.partition(".")[0] for module in modules}
        self.assertEqual(packages - sys.stdlib_module_names, {"msgspec", "yaml"})

    def test_example_knows_every_peer_message_type(self) -> None:
        self.assertEqual(runpy.run_path(str(EXAMPLE))["PEER_TYPES"], set(OPCODES))

    @extended
    def test_bad_configuration_exits_with_status_2_and_names_the_key(self) -> None:
        valid = {
            "cluster": {"id": "c", "name": "c"},
            "node": {"id": 2},
            "listen": {"peer": "127.0.0.1:8420"},
            "members": [{"id": k, "name": f"node{k}", "peer": f"127.0.0.1:84{k}0"} for k in (1, 2)],
            "data_dir": "data",
        }
        path = Path(self.mktemp())
        for change, expected in [
            ({"cluster": None}, "cluster.id is missing"),
            ({"node": {"id": 1}}, "node.id (1) is the highest"),
            ({"listen": {"peer": "8420"}}, "listen.peer: '8420' is not an address"),
            ({"heartbeat": {"timeout": "soon"}}, "heartbeat.timeout: 'soon' is not a duration"),
            ({"adapters": [{"plugin": "command", "options": {}}]}, "adapters: Object missing required field `argv`"),
        ]:
            path.write_text(yaml.safe_dump(valid | change))
            command = [sys.executable, str(EXAMPLE), "--config", str(path)]
            done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
            self.assertEqual((done.returncode, len(done.stderr.splitlines())), (2, 1), done.stderr)
            self.assertIn(expected, done.stderr)


class AdapterCommandTests(unittest.SynchronousTestCase):
    """The example starts, restarts and stops its adapter command. Its peers are not running."""

    def start(self, script: str) -> None:
        """Start the example with a shell script as its adapter command."""
        self.cluster = ForkedCluster(Path(self.mktemp()).absolute())
        self.addCleanup(self.cluster.stop)
        self.follower = use_example(self.cluster, ["sh", "-c", script])
        self.follower.start()

    def assert_clean_shutdown(self) -> None:
        process = self.follower.process
        self.follower.stop()
        self.assertEqual(process.returncode, 0)
        self.assertNotIn("Traceback", self.follower.log.read_text())

    @extended
    def test_shutdown_is_clean_while_a_child_of_the_command_holds_its_pipes(self) -> None:
        self.start("""echo '{"event": "begin", "id": "a"}'; read go; (touch started; cat); true""")
        self.cluster.wait("the command has a child", self.follower.config.with_name("started").exists)
        self.assert_clean_shutdown()

    @extended
    def test_command_that_exits_is_restarted_and_its_status_is_logged(self) -> None:
        self.start("exec >/dev/null; cat; exit 3")  # its output ends before it exits
        log = self.follower.log
        self.cluster.wait("the status is logged twice", lambda: log.read_text().count("sh exited with status 3;") > 1)
        self.assert_clean_shutdown()


class ProfileTests(unittest.SynchronousTestCase):
    """The conformance suite, with the example as the program under test."""

    @extended
    @sensitive
    def test_example_passes_every_case_of_the_follower_profile(self) -> None:
        command = (sys.executable, str(EXAMPLE), "--config", PLACEHOLDER)
        run = run_cases(Target(command, "follower", TIMEOUT_S, TIMEOUT_S), all_cases(), jobs=2)
        self.assertEqual(run.having(Outcome.FAILED), [], to_text(run))
        for result in run.having(Outcome.SKIPPED):
            self.assertRegex(result.evidence.reason, "applies only to the full profile|a follower", result.case)
        self.assertLessEqual(
            {"BEAT-12", "VOTE-18", "LINK-21", "ABS-32", "REPL-24", "INPUT-11"},
            {name for result in run.having(Outcome.PASSED) for name in result.requirements},
        )


class ThirdMemberCase(unittest.SynchronousTestCase):
    """Nodes 1 and 2 are real nodes, and node 3 is the example. Each test starts with a bootstrap."""

    settings = ""

    def setUp(self) -> None:
        self.cluster = ForkedCluster(Path(self.mktemp()).absolute())
        self.addCleanup(self.cluster.stop)
        tolerate_stalls(self.cluster)
        self.follower = use_example(self.cluster, [sys.executable, "-c", REPORTER])
        self.count = 0
        for each in self.cluster.nodes.values():
            each.config.write_text(each.config.read_text() + self.settings)
        self.start_nodes()
        self.wait_for(1, master=1, standings={1: "normal", 2: "normal", 3: "normal"})

    def start_nodes(self) -> None:
        for each in self.cluster.nodes.values():
            each.start()

    def wait_for(self, node_id: int, master: int, standings: dict[int, str]) -> None:
        """Wait until a real node is normal, and reports this master and these standings."""

        def is_reached() -> bool:
            status = self.cluster[node_id].status()
            if status is None or (status["master"], status["state"]) != (master, "normal"):
                return False
            return standings.items() <= {row["node_id"]: row["standing"] for row in status["members"]}.items()

        self.cluster.wait(f"node {master} is master, with {standings}", is_reached, interval_s=POLL_INTERVAL_S)

    def put(self, node_id: int, mode: str = "broadcast") -> dict[str, Any]:
        """Commit a transaction that writes a new key, and return the response."""
        self.count += 1
        payload = msgspec.msgpack.encode(["put", f"key{self.count}", b"value", None])
        body = {"rm": "kv", "payload_b64": msgspec.to_builtins(payload), "mode": mode, "timeout_ms": 20_000}
        return self.cluster[node_id].api.send("POST", "/v1/tx", body=body, wait_s=TIMEOUT_S).to_json()

    def keys(self, node_id: int) -> set[str]:
        """Return the keys of a linearizable listing."""
        return {item["key"] for item in self.cluster[node_id].api.get("/v1/kv", {"prefix": ""}).to_json()["items"]}

    def assert_follower_has_log_of(self, node_id: int) -> None:
        """Commit a ``3pc`` transaction, stop the follower, and compare the two logs up to that transaction."""
        seq = self.put(node_id, "3pc")["seq"]
        process = self.follower.process
        self.follower.stop()
        self.assertEqual(process.returncode, 0)
        with contextlib.closing(sqlite3.connect(self.follower.data_dir / "follower.sqlite3")) as database:
            rows = database.execute("SELECT entry FROM log WHERE seq <= ? ORDER BY seq", (seq,)).fetchall()
        entries = [msgspec.msgpack.decode(row[0], type=Entry) for row in rows]
        self.assertEqual(entries, [entry for entry in dump(self.cluster[node_id].data_dir) if entry.seq <= seq])
        for text in ("Traceback", "differs", "lacks"):
            self.assertNotIn(text, self.follower.log.read_text())

    def assert_follower_exits(self, reason: str) -> None:
        """Wait until the follower exits with status 1, and check its last line."""
        self.assertEqual(self.follower.process.wait(TIMEOUT_S), 1)
        self.assertRegex(self.follower.log.read_text().splitlines()[-1], f"{reason}; start a txvbcast node with")


class ThirdMemberTests(ThirdMemberCase):
    @extended
    def test_follower_exits_when_a_member_is_added_and_a_real_node_can_replace_it(self) -> None:
        reserved = self.enterContext(socket.socket())  # bound, so that no other program gets the new member's port
        reserved.bind(("127.0.0.1", 0))
        member = {"node_id": 4, "peer": f"127.0.0.1:{reserved.getsockname()[1]}", "role": "learner"}
        self.cluster[1].api.send("POST", "/v1/members", body=member, wait_s=TIMEOUT_S)
        self.assert_follower_exits("changes the members, which this example cannot follow")

        old = self.follower
        shutil.rmtree(old.data_dir)
        self.cluster.nodes[3] = ForkedNode(3, old.config, old.data_dir, old.log, old.api)
        self.cluster[3].start()
        self.wait_for(3, master=1, standings={3: "normal"})

    @extended
    def test_follower_stores_transactions_of_every_mode_and_coordinator(self) -> None:
        self.wait_for(2, master=1, standings={2: "normal"})
        for mode in MODES:
            for coordinator in (1, 2):
                self.put(coordinator, mode)
        self.assert_follower_has_log_of(1)

    @extended
    def test_follower_makes_the_quorum_when_a_real_node_is_killed(self) -> None:
        self.cluster[2].kill()
        self.wait_for(1, master=1, standings={2: "failed", 3: "normal"})
        for mode in MODES:
            self.put(1, mode)
        self.assertEqual(self.keys(1), {"key1", "key2", "key3"})
        self.assert_follower_has_log_of(1)

    @thorough
    def test_follower_elects_a_new_master_and_follows_the_handback(self) -> None:
        self.put(1, "3pc")
        self.cluster[1].kill()
        self.wait_for(2, master=2, standings={1: "failed", 3: "normal"})
        self.put(2, "2pc")
        self.cluster[1].start()
        self.wait_for(1, master=1, standings={1: "normal", 2: "normal", 3: "normal"})
        self.assert_follower_has_log_of(1)

    @thorough
    def test_candidate_fetches_the_entries_that_only_the_restarted_follower_has(self) -> None:
        self.put(1, "3pc")
        self.cluster[2].kill()
        for _ in range(70):  # more than one ENTRIES holds
            self.put(1)
        self.follower.kill()
        self.cluster[1].kill()
        self.follower.start()
        self.cluster[2].start()
        self.wait_for(2, master=2, standings={1: "failed", 2: "normal", 3: "normal"})
        self.assertEqual(len(self.keys(2)), 71)
        self.assert_follower_has_log_of(2)

    @extended
    def test_follower_announces_an_absence_and_catches_up(self) -> None:
        change, go = self.follower.config.with_name("change"), self.follower.config.with_name("go")
        change.touch()
        self.cluster.wait("the change may proceed", go.exists)
        self.assertEqual(json.loads(go.read_text()), {"event": "go", "id": "a", "confirmed": True, "unsafe": ""})
        self.follower.freeze()
        for mode in MODES:
            self.put(1, mode)
        self.wait_for(1, master=1, standings={3: "inactive"})
        self.follower.thaw()
        change.unlink()
        self.wait_for(1, master=1, standings={3: "normal"})
        self.assert_follower_has_log_of(1)
        standings = [entry.standing for entry in dump(self.cluster[1].data_dir) if entry.standing is not None]
        absence = [each.standing.value for each in standings if (each.node_id, each.change_id) == (3, 1)]
        self.assertEqual(absence, ["inactive", "catching_up", "normal"])

    @thorough
    def test_killed_follower_returns_with_the_entries_that_it_missed(self) -> None:
        self.put(1, "3pc")
        self.follower.kill()
        self.wait_for(1, master=1, standings={3: "failed"})
        for mode in MODES:
            self.put(1, mode)
        self.follower.start()
        self.wait_for(1, master=1, standings={3: "normal"})
        self.assert_follower_has_log_of(1)

    @thorough
    def test_follower_with_an_empty_data_directory_is_admitted_again(self) -> None:
        self.put(1, "3pc")
        self.follower.kill()
        self.wait_for(1, master=1, standings={3: "failed"})
        shutil.rmtree(self.follower.data_dir)
        self.follower.start()
        self.wait_for(1, master=1, standings={3: "normal"})
        self.cluster[2].kill()
        self.assert_follower_has_log_of(1)


class RecoveryTests(ThirdMemberCase):
    def assert_follower_votes_after(self, gaps: int) -> None:
        """Check that the log has this many gaps, and that the follower has it and makes the quorum with node 1."""
        self.wait_for(1, master=1, standings={1: "normal", 2: "normal", 3: "normal"})
        self.assertEqual(sum(entry.first != entry.seq for entry in dump(self.cluster[1].data_dir)), gaps)
        self.cluster[2].kill()
        self.wait_for(1, master=1, standings={2: "failed", 3: "normal"})
        self.assertGreater(self.put(1, "2pc")["seq"], 2**32)
        self.assertEqual(len(self.keys(1)), self.count)
        self.assert_follower_has_log_of(1)

    @extended
    def test_follower_takes_part_in_recoveries_from_copied_disks_and_restarts(self) -> None:
        for _ in range(2):
            self.put(1, "3pc")
            for node_id in (1, 2):
                self.cluster[node_id].kill()
            for node_id in (1, 2):
                vbcast("new-disk", self.cluster[node_id].data_dir)
                self.cluster[node_id].start()
            self.wait_for(1, master=1, standings={1: "normal", 2: "normal", 3: "normal"})
        self.put(1, "3pc")
        self.follower.kill()
        self.wait_for(1, master=1, standings={3: "failed"})
        self.follower.start()
        self.assert_follower_votes_after(gaps=2)

    @extended
    def test_follower_whose_disk_was_given_up_fetches_the_log_with_its_gap(self) -> None:
        self.put(1, "3pc")
        for node_id in (2, 3):
            self.cluster[node_id].kill()
            shutil.rmtree(self.cluster[node_id].data_dir)
        self.cluster.wait("the master is lost", lambda: not (self.cluster[1].status() or {"master": 1})["master"])
        for node_id in (2, 3):
            self.cluster[1].api.send("POST", f"/v1/members/{node_id}/replace", wait_s=TIMEOUT_S)
        self.wait_for(1, master=1, standings={2: "failed", 3: "failed"})
        self.put(1)
        for node_id in (2, 3):
            self.cluster[node_id].start()
        self.assert_follower_votes_after(gaps=1)


class CompactionTests(ThirdMemberCase):
    settings = "snapshot_every: 1KiB\nqueue: {max_bytes: 1KiB}\n"

    def compact(self) -> None:
        """Commit transactions until both real nodes have dropped the entries that they have now."""
        seq = self.put(1)["seq"]

        def is_compacted() -> bool:
            self.put(1)
            return all(entry.seq > seq for k in (1, 2) for entry in dump(self.cluster[k].data_dir))

        self.cluster.wait("the logs are compacted", is_compacted)

    @extended
    def test_follower_that_keeps_up_survives_a_compaction_a_restart_and_an_election(self) -> None:
        self.compact()
        self.put(1, "3pc")
        self.follower.kill()
        self.cluster[1].kill()
        self.follower.start()
        self.wait_for(2, master=2, standings={1: "failed", 3: "normal"})
        self.put(2, "3pc")
        self.assertEqual(len(self.keys(2)), self.count)

    @extended
    def test_follower_that_falls_behind_a_compaction_exits_with_the_reason(self) -> None:
        self.follower.kill()
        self.wait_for(1, master=1, standings={3: "failed"})
        self.compact()
        self.follower.start()
        self.assert_follower_exits(r"node 1 has compacted entry \d+, and this example installs no snapshot")


class UpgradeTests(ThirdMemberCase):
    """The cluster begins with the last release, and with its example."""

    def start_nodes(self) -> None:
        tree, self.current = tree_of(LAST_RELEASE), dict(self.cluster.nodes)
        for node_id, node in self.current.items():
            program = (str(tree / "examples" / EXAMPLE.name), "--config") if node_id == 3 else DEFAULT_COMMAND[1:-1]
            words = (*program, str(node.config))
            self.cluster.nodes[node_id] = ProgramNode(
                node_id, node.config, node.data_dir, node.log, node.api, words=words, code=tree
            )
        super().start_nodes()

    def upgrade(self, node_id: int) -> None:
        self.cluster[node_id].stop()
        self.cluster.nodes[node_id] = self.current[node_id]
        self.cluster[node_id].start()

    def wait_level(self, level: int) -> None:
        self.cluster.wait(f"the level is {level}", lambda: (self.cluster[2].status() or {}).get("level") == level)

    @extended
    def test_follower_keeps_its_data_directory_and_is_upgraded_first(self) -> None:
        self.put(1, "3pc")

        self.upgrade(3)
        self.wait_level(RELEASED_LEVEL)
        for node_id in (2, 1):
            self.upgrade(node_id)
            self.wait_for(node_id, master=1, standings={1: "normal", 2: "normal", 3: "normal"})
            self.put(node_id, "2pc")

        self.wait_level(LEVEL)
        self.assertEqual(self.keys(2), {"key1", "key2", "key3"})
        self.assert_follower_has_log_of(1)
