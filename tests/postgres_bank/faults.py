"""The faults of the torture. Each hits one node under load, and is over when its function returns."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import attrs

from examples.postgres_bank.sandbox.cluster import Node, vbcast
from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until
from tests.postgres_bank.compaction import write_until_compacted
from tests.postgres_bank.transfers import Transfers

#: Patterns for the phases of a voted transfer (``statements.py``).
PHASES = {
    "before the vote": "before PREPARE TRANSACTION",
    "during the vote": "after PREPARE TRANSACTION",
    "before the commit": "before UPDATE.*gid = %s",
    "during the commit": "before COMMIT PREPARED",
    "after the commit": "after COMMIT PREPARED",
    "before an abort": "before ROLLBACK PREPARED",
}


def _trap_file(node: Node) -> Path:
    return node.config.with_suffix(".trap")


def _group(node: Node) -> int:
    return 60_000 + node.id


def instrument(node: Node) -> None:
    """Make a node start with support for traps and partitions."""
    node.launcher = [sys.executable, "-m", "tests.postgres_bank.trapped_node", str(_trap_file(node)), str(_group(node))]


@attrs.frozen
class Target:
    """The node that a fault hits, the other nodes, and the load on all of them."""

    node: Node
    others: list[Node]
    load: Transfers

    def wait_others_commit(self) -> None:
        self.load.wait_commits(self.others)

    def set_trap(self, pattern: str, pid: int = 0, number: int = signal.SIGKILL) -> None:
        draft = _trap_file(self.node).with_suffix(".draft")
        draft.write_text(json.dumps([pattern, pid, number]))
        draft.rename(_trap_file(self.node))

    def wait_killed(self) -> None:
        status = self.node.process.wait(TIMEOUT_S)
        assert status == -signal.SIGKILL, f"node {self.node.id} exited with {status}"

    def command(self, *arguments: str) -> None:
        """Repeat a command until it succeeds. A cluster refuses some while it recovers from the previous fault."""

        def succeeds() -> bool:
            try:
                vbcast(*self.node.cli_options, *arguments)
            except ChildProcessError:
                return False
            return True

        wait_until(f"vbcast {' '.join(arguments)} succeeds", succeeds)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.node.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.node.signal(signal.SIGCONT)

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Drop the packets between the node and its peers. Clients still reach it."""
        peers = ", ".join(str(each.peer_port) for each in self.others)
        rules = f"""
            table inet cut {{
                chain sent {{
                    type filter hook output priority 0
                    meta skgid {_group(self.node)} th dport {{ {peers} }} ct mark set 1
                }}
                chain received {{
                    type filter hook input priority 0
                    ct mark 1 drop
                    th sport {self.node.peer_port} drop
                    th dport {self.node.peer_port} drop
                }}
            }}
        """
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
        try:
            yield
        finally:
            subprocess.run(["nft", "delete table inet cut"], check=True)

    def wait_left_behind(self) -> None:
        """Wait until the others have dropped entries that the node lacks."""
        self.wait_others_commit()
        write_until_compacted(self.others)


def kill_node(pattern: str, target: Target) -> None:
    target.set_trap(pattern)
    target.wait_killed()
    target.node.start()


def kill_node_catching_up(target: Target) -> None:
    target.node.kill()
    target.wait_others_commit()
    target.set_trap("after (UPDATE.*transfer|COMMIT$)")
    target.node.start()
    target.wait_killed()
    target.node.start()


def kill_node_restoring(target: Target) -> None:
    target.node.kill()
    target.wait_left_behind()
    target.set_trap("after UPDATE progress SET applied_seq")
    target.node.start()
    target.wait_killed()
    target.node.start()


def restart_node(target: Target) -> None:
    target.node.signal(signal.SIGTERM)
    assert target.node.process.wait(TIMEOUT_S) in (0, -signal.SIGTERM)
    target.node.start()


def crash_database(pattern: str, target: Target) -> None:
    database = target.node.database
    target.set_trap(pattern, database.process.pid, signal.SIGQUIT)
    database.process.wait(TIMEOUT_S)
    target.wait_others_commit()
    database.start()


def crash_host(target: Target) -> None:
    target.node.kill()
    target.node.database.stop(crash=True)
    target.node.start()
    target.wait_others_commit()
    target.node.database.start()


def crash_all_databases(target: Target) -> None:
    for node in target.node, *target.others:
        node.database.stop(crash=True)
    for node in target.node, *target.others:
        node.database.start()


def pause(target: Target) -> None:
    with target.cut_off(), target.frozen():
        target.wait_others_commit()


def pause_announced(target: Target) -> None:
    target.command("inactive", "begin", "--kind=freeze", "--expect=2m", "--keep-vote")
    pause(target)
    target.command("inactive", "end", f"--member={target.node.id}")


def hand_over(target: Target) -> None:
    is_master = target.node.status()["master"] == target.node.id
    target.command("master", "move", f"--to={(target.others[0] if is_master else target.node).id}")


def partition(target: Target) -> None:
    with target.cut_off():
        wait_until("the node has lost its quorum", lambda: not target.node.standings())
        target.wait_others_commit()


def return_by_snapshot(target: Target) -> None:
    table_file = partial(target.node.database.query, "SELECT pg_relation_filenode('accounts')")  # TRUNCATE changes it
    with target.cut_off():
        target.wait_left_behind()
        before = table_file()
    wait_until("the node has restored a snapshot", lambda: table_file() != before)


#: The faults of every run.
FAULTS: dict[str, Callable[[Target], None]] = {
    **{f"kill {name}": partial(kill_node, pattern) for name, pattern in PHASES.items()},
    "database crash during the vote": partial(crash_database, PHASES["during the vote"]),
    "database crash during the commit": partial(crash_database, PHASES["during the commit"]),
    "clean restart": restart_node,
    "pause": pause,
    "announced pause": pause_announced,
    "handover": hand_over,
    "partition": partition,
    "return by snapshot": return_by_snapshot,
}
#: The faults of a long run.
ALL_FAULTS = {
    **FAULTS,
    **{f"database crash {name}": partial(crash_database, pattern) for name, pattern in PHASES.items()},
    "kill while catching up": kill_node_catching_up,
    "kill while restoring": kill_node_restoring,
    "crash of a node and its database": crash_host,
    "crash of all databases": crash_all_databases,
}
