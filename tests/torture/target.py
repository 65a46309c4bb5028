"""The node that a fault hits, and the steps from which faults are made."""

import json
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import attrs

from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until
from tests.sql.servers import ProcessServer
from tests.torture.banks import Bank
from tests.torture.cluster import Cluster, TrappedNode, log, run_vbcast
from tests.torture.compaction import write_until, write_until_compacted
from tests.torture.transfers import Transfer, Transfers

#: The load uses only the first accounts, so that its transfers conflict. The others keep their initial rows.
BUSY_ACCOUNTS = 16


@attrs.frozen
class Target:
    """The node that a fault hits, the other nodes, and the load on all of them.

    :ivar earlier: the transfers of the earlier faults.
    """

    cluster: Cluster
    node: TrappedNode
    others: list[TrappedNode]
    load: Transfers
    earlier: Sequence[Transfer]

    @property
    def bank(self) -> Bank:
        return self.cluster.bank

    @property
    def server(self) -> ProcessServer:
        return self.node.database.server

    def wait_others_commit(self) -> None:
        self.load.wait_commits(self.others)

    def set_trap(self, pattern: str, action: str, *arguments: object) -> Path:
        """Set a trap of ``trapped_node.py``, and return the file that exists once it has triggered."""
        sprung, draft = self.node.trap.with_suffix(f".{action}.sprung"), self.node.trap.with_suffix(".draft")
        sprung.unlink(missing_ok=True)
        draft.write_text(json.dumps([pattern, action, *arguments]))
        draft.rename(self.node.trap)
        return sprung

    def kill_at(self, pattern: str) -> None:
        self.set_trap(pattern, "signal", 0, signal.SIGKILL)

    def wait_killed(self) -> None:
        status = self.node.process.wait(TIMEOUT_S)
        assert status == -signal.SIGKILL, f"node {self.node.id} exited with {status}"

    def shut_down(self) -> None:
        self.node.signal(signal.SIGTERM)
        status = self.node.process.wait(TIMEOUT_S)
        assert status in (0, -signal.SIGTERM), f"node {self.node.id} exited with {status}"

    def start_again(self) -> None:
        """Start the node, but only after the others have committed without it."""
        self.wait_others_commit()
        self.node.start()

    def outage(self) -> str | None:
        """Return the reason that the node gives for its database's outage, if any."""
        return (status := self.node.status()) and status["databases"][0]["outage"]

    def wait_outage(self, reason: str) -> None:
        """Wait until the node reports an outage with this text, and the others commit without it."""
        wait_until(f"the node reports {reason!r}", lambda: reason in (self.outage() or ""))
        self.wait_others_commit()

    def command(self, *arguments: str) -> None:
        """Repeat a command until it succeeds. A cluster refuses some while it recovers from the previous fault."""

        def succeeds() -> bool:
            status, output = run_vbcast(*self.node.cli_options, *arguments)
            if status:
                log(f"repeating vbcast {' '.join(arguments)}: {output.strip()}")
            return not status

        wait_until(f"vbcast {' '.join(arguments)} succeeds", succeeds)

    @contextmanager
    def dumping(self) -> Iterator[None]:
        """Hold up a streamed dump of the node's database halfway. All nodes must keep committing meanwhile."""
        held = self.set_trap(self.bank.dumping, "hold")
        try:
            write_until(self.others[0], "the node dumps its database", held.exists)
            self.load.wait_commits(self.cluster.nodes)
            yield
        finally:
            held.unlink(missing_ok=True)

    @contextmanager
    def absent(self) -> Iterator[None]:
        """Announce an absence of the node."""
        self.command("inactive", "begin", "--kind=freeze", "--expect=2m")
        yield
        self.command("inactive", "end", f"--member={self.node.id}")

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
                    meta skgid {self.node.group} th dport {{ {peers} }} ct mark set 1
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

    def wait_unlinked(self) -> None:
        """Wait until the node has no link to the other nodes."""
        others = {each.id for each in self.others}

        def is_unlinked() -> bool:
            status = self.node.status()
            return bool(status) and not any(each["linked"] for each in status["members"] if each["node_id"] in others)

        wait_until("the node has lost its links", is_unlinked)

    def wait_left_behind(self) -> None:
        """Wait until the others have dropped entries that the node lacks."""
        self.wait_others_commit()
        write_until_compacted(self.others)
