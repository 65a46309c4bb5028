"""Non-members that connect to the peer port, and duplicate processes of a node."""

import contextlib
import os
import random
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

from tests.cluster.running import ROOT, ClusterCase
from tests.cluster.test_disks import clone_of
from tests.net.samples import free_port, identity
from tests.tiers import extended, thorough
from txvbcast.config import Address, Config
from txvbcast.config.file import load
from txvbcast.core.base import epochs
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.net.link import HELLO_TIMEOUT_S
from txvbcast.net.link_admission import configured, own_hello
from txvbcast.net.link_manager import STRANGERS_MAX
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX, FRAME_BYTES_MAX
from txvbcast.wire.messages import Claim, ClaimWhy, Heartbeat, Hello, HelloRefused, Standing

ROUNDS = 3
EPOCH = epochs.pair(1000, 3)
CLAIM = Claim(EPOCH, ClaimWhy.SILENCE, of_epoch=0)


def hello_of(config: Config) -> Hello:
    """Return the Hello of a node with an empty log."""
    return own_hello(config, identity(config.node_id), configured(config))


def wrong_hellos(config: Config) -> dict[str, Hello]:
    """Return Hellos that a node must reject, keyed by the expected reason."""
    other = 3 if config.node_id != 3 else 2
    right = msgspec.structs.replace(hello_of(config), node_id=other, disk_id="stranger")
    return {
        "the cluster id differs": msgspec.structs.replace(right, cluster_id="another"),
        "the cluster name differs": msgspec.structs.replace(right, cluster_name="another"),
        "is not a member of this cluster": msgspec.structs.replace(right, node_id=9),
        "both sides claim to be": msgspec.structs.replace(right, node_id=config.node_id),
        "no common protocol version": msgspec.structs.replace(right, version_min=98, version_max=99),
        "does not match its digest": msgspec.structs.replace(right, members_digest="0" * 64),
    }


def garbage(config: Config, rng: random.Random) -> Iterator[bytes]:
    """Yield byte strings that are invalid at the start of a link."""
    hello = encode_frame(hello_of(config))
    for size in (1 << 4, 1 << 10, 1 << 16):
        yield b"\xff" + rng.randbytes(size)
    yield b"GET / HTTP/1.1\r\nHost: node\r\n\r\n"
    for length in (0, FRAME_BYTES_MAX + 1, 0xFFFFFFFF):
        yield struct.pack("!I", length) + hello[4:]
    for offset in range(4, len(hello), 97):
        yield hello[:offset] + bytes((hello[offset] ^ 0x80,)) + hello[offset + 1 :]
    for message in (CLAIM, heartbeat(Standing.FAILED), HelloRefused("go away")):
        yield encode_frame(message)


def heartbeat(standing: Standing) -> Heartbeat:
    """Return a heartbeat that would do harm if a node accepted it."""
    return Heartbeat(
        epoch=EPOCH,
        beat=1,
        committed=0,
        everywhere=0,
        ordered=1_000_000,
        standing=standing,
        incarnation=1000,
        change_id=1000,
        table_digest="",
    )


def wrong_datagrams(config: Config, rng: random.Random) -> Iterator[bytes]:
    """Yield datagrams that a node must drop."""
    other = 3 if config.node_id != 3 else 2
    right = encode_datagram(other, config.cluster_id, heartbeat(Standing.FAILED))
    yield b""
    for size in (1, 20, DATAGRAM_BYTES_MAX, DATAGRAM_BYTES_MAX + 1, 60_000):
        yield rng.randbytes(size)
    for offset in range(len(right)):
        yield right[:offset]
        yield right[:offset] + bytes((right[offset] ^ 0x01,)) + right[offset + 1 :]
    yield right + b"\x00"
    yield encode_datagram(other, "another", heartbeat(Standing.FAILED))
    yield encode_datagram(9, config.cluster_id, heartbeat(Standing.FAILED))
    yield encode_datagram(config.node_id, config.cluster_id, heartbeat(Standing.FAILED))
    yield encode_frame(CLAIM)


class UndisturbedCase(ClusterCase):
    """Base class for tests in which the cluster must remain undisturbed."""

    def start_watched(self) -> None:
        """Start a cluster, and record the size of each node's log file."""
        self.start()
        self._written = {k: node.log.stat().st_size for k, node in self.cluster.nodes.items()}

    def new_lines(self, node: LocalNode) -> list[str]:
        """Return the lines that a node has logged since :meth:`start_watched`."""
        with node.log.open("rb") as log:
            log.seek(self._written[node.node_id])
            return log.read().decode().splitlines()

    def wait_logged(self, node: LocalNode, text: str) -> None:
        """Wait until a node has logged ``text`` since :meth:`start_watched`."""
        self.wait_until(f"node {node.node_id} logs: {text}", lambda: any(text in line for line in self.new_lines(node)))

    def peer(self, node: LocalNode) -> Address:
        """Return a node's peer address."""
        return load(node.config).listen.peer

    def check_undisturbed(self) -> None:
        """Check that no link between members was lost, and that no standing or master changed."""
        for node in self.cluster.nodes.values():
            self.assertEqual([line for line in self.new_lines(node) if "is down" in line or "is up" in line], [])
            kinds = ("node_inactive", "node_catching_up", "node_normal", "node_failed", "master_changed", "quorum_lost")
            self.assertEqual(self.events(node.node_id, *kinds), [])


@extended
class NonMemberTests(UndisturbedCase):
    """Non-members connect to the peer ports of an insecure cluster."""

    closed = False

    def send(self, node: LocalNode, data: bytes) -> bytes:
        """Send data over a new connection, and return everything received until the node closes it."""
        peer = self.peer(node)
        received = b""
        with (
            socket.create_connection((peer.host, peer.port), timeout=HELLO_TIMEOUT_S - 1.0) as connection,
            contextlib.suppress(ConnectionError),  # the node may close the connection during the send
        ):
            connection.sendall(data)
            while chunk := connection.recv(65536):
                received += chunk
        return received

    def test_invalid_hello_is_rejected_and_the_reason_is_sent_and_logged(self) -> None:
        self.start_watched()
        with self.load(1, 2, 3, per_s=100) as clients:
            for node in self.cluster.nodes.values():
                for reason, hello in wrong_hellos(load(node.config)).items():
                    received = self.send(node, encode_frame(hello))
                    self.assertIn(reason.encode(), received)
                    self.wait_until(
                        f"the reason is logged: {reason}",
                        lambda node=node, reason=reason: any(
                            "no link with a peer" in line and reason in line for line in self.new_lines(node)
                        ),
                    )
            received = self.send(self.cluster[2], encode_frame(hello_of(load(self.cluster[1].config))))
            self.assertIn(b"only the member with the higher id may dial", received)
            clients.wait_committed(50)
        self.assert_all_committed(clients)
        self.check_undisturbed()

    @thorough
    def test_garbage_and_stalled_connections_are_logged_and_do_no_harm(self) -> None:
        self.start_watched()
        rng = random.Random(1)
        with contextlib.ExitStack() as held, self.load(1, 2, 3, per_s=100) as clients:
            for node in list(self.cluster.nodes.values()) * ROUNDS:
                config = load(node.config)
                peer = config.listen.peer
                hello = encode_frame(hello_of(config))
                for offset in range(STRANGERS_MAX + 1):  # exceed the limit now, before the first ones time out
                    mute = held.enter_context(socket.create_connection((peer.host, peer.port)))
                    mute.sendall(hello[: offset * 11 % len(hello)])
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                    for datagram in wrong_datagrams(config, rng):
                        udp.sendto(datagram, (peer.host, peer.port))
                for data in garbage(config, rng):
                    self.send(node, data)
            clients.wait_committed(50)
        self.assert_all_committed(clients)
        self.check_undisturbed()
        for node in self.cluster.nodes.values():
            for reason in (
                "invalid frame: its body is 4294967295 bytes, but must be",
                "its CRC-32 does not match",
                "received Claim before Hello",
                "have not sent Hello; closed the oldest",
                "a datagram was dropped",
            ):
                self.wait_logged(node, reason)


@extended
class DuplicateProcessTests(UndisturbedCase):
    def run_second(self, config: Path) -> list[str]:
        """Run a node with ``twist`` and with ``twistd``, check that both fail, and return both outputs."""
        twistd = ["-c", "from twisted.scripts.twistd import run; run()", "-n", "--pidfile="]
        outputs = []
        for words in (["-m", "twisted"], twistd):
            ended = subprocess.run(
                [sys.executable, *words, "vbcast", "--config", str(config)],
                capture_output=True,
                text=True,
                timeout=30,
                check=False,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
            )
            self.assertEqual(ended.returncode, 1, ended.stdout + ended.stderr)
            outputs.append(ended.stdout + ended.stderr)
            self.assertNotIn("Traceback", outputs[-1])
        return outputs

    @thorough
    def test_second_process_exits_if_the_data_directory_is_in_use(self) -> None:
        self.start_watched()
        node = self.cluster[2]
        with self.load(2, 3, per_s=100) as clients:
            clients.wait_committed(20)
            for output in self.run_second(node.config):
                self.assertIn(
                    f"vbcast: data_dir {node.data_dir} is in use by process {node.pid}; stop that process", output
                )
            clients.wait_committed(20)
        self.assert_all_committed(clients)
        self.check_undisturbed()

    @thorough
    def test_second_process_exits_if_any_port_is_in_use(self) -> None:
        self.start_watched()
        node = self.cluster[2]
        listen = load(node.config).listen
        text = node.config.read_text().replace(f"data_dir: {node.data_dir.name}", "data_dir: another")
        second = node.config.with_name("second.yaml")
        with self.load(2, 3, per_s=100) as clients:
            clients.wait_committed(20)
            second.write_text(text)
            for output in self.run_second(second):
                self.assertIn(f"listen.peer: cannot listen at {listen.peer} (TCP): the port is in use; stop", output)
            text = text.replace(str(listen.peer), f"127.0.0.1:{free_port()}")
            second.write_text(text)
            for output in self.run_second(second):
                self.assertIn(f"listen.client: cannot listen at {listen.client}: ", output)
                self.assertIn("stop the process that is using it", output)
            second.write_text(text.replace(str(listen.client), f"127.0.0.1:{free_port()}"))
            for output in self.run_second(second):
                self.assertIn(f"listen.http: cannot listen at {listen.http}: ", output)
                self.assertIn("stop the process that is using it", output)
            clients.wait_committed(20)
        self.assert_all_committed(clients)
        self.check_undisturbed()

    def test_clone_of_the_lowest_node_detects_its_original_and_exits(self) -> None:
        """The lowest node dials no peer and no peer dials the clone, so only the self-probe can detect it."""
        self.start_watched()
        node = self.cluster[1]
        with self.load(1, 2, 3, per_s=100) as clients:
            clients.wait_committed(20)
            clone = clone_of(node, self.cluster.directory / "clone", "127.0.0.2")
            clone.start()
            self.addCleanup(clone.stop)
            assert clone.process is not None
            self.assertEqual(clone.process.wait(TIMEOUT_S), 1)
            found = f"it listens at this node's peer address {self.peer(node)}, and is linked with other members"
            self.assertIn(f"stopping node 1: another process is running as node 1: {found}", clone.log.read_text())
            shutil.rmtree(clone.config.parent)
            clients.wait_committed(20)
        self.assert_all_committed(clients)
        reports = [line for line in self.new_lines(node) if "both sides claim to be node 1" in line]
        self.assertEqual(len(reports), 1, "the original must log the duplicate once")
        self.check_undisturbed()
