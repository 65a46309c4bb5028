"""Nodes whose process is paused, or whose file system is frozen."""

import contextlib
import os
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from twisted.trial import unittest

from tests.cluster.forked import ForkedCluster
from tests.cluster.running import LONG_TIMEOUT_S, tolerate_stalls, wait_for_lowest_master
from tests.tiers import extended
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE_S
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster, LocalNode

#: The major device number of loop devices.
LOOP_MAJOR = 7
#: Freezes a file system until its input ends, so that it is thawed even if the test's process is killed.
FREEZER = 'fsfreeze --freeze "$0" && { echo frozen; read -r line; fsfreeze --unfreeze "$0"; }'


@contextlib.contextmanager
def frozen(mount: Path) -> Iterator[None]:
    """Freeze the file system of a loop mount."""
    assert mount.is_mount()
    assert os.major(mount.stat().st_dev) == LOOP_MAJOR
    with subprocess.Popen(
        ["sh", "-c", FREEZER, str(mount)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as freezer:
        assert freezer.stdout.readline() == b"frozen\n"
        yield


class PauseCase(unittest.TestCase):
    timeout = 240

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()

    def start(self, nodes: int, prepare: Callable[[LocalCluster], None] = tolerate_stalls) -> LocalCluster:
        self.cluster = cluster = ForkedCluster(self.directory / "cluster", nodes, tls=True)
        self.addCleanup(cluster.stop)
        prepare(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def wait_logged(self, node: LocalNode, text: str, log: Path | None = None) -> None:
        self.cluster.wait(f"node {node.node_id} logs: {text}", lambda: text in (log or node.log).read_text())


@extended
class StalledDiskTests(PauseCase):
    def mount_disk(self) -> None:
        """Mount a new ext4 file system over the test's directory."""
        image = self.directory.with_name("disk.img")
        self.addCleanup(image.unlink, missing_ok=True)
        for command in (["mke2fs", "-qF", "-t", "ext4", image, "2G"], ["mount", "-o", "loop", image, self.directory]):
            try:
                subprocess.run(command, capture_output=True, check=True)
            except (OSError, subprocess.CalledProcessError) as error:
                raise unittest.SkipTest(f"cannot mount a loop device: {error}") from error
        self.addCleanup(subprocess.run, ["umount", "--lazy", self.directory], check=True)

    def check_serves_while_frozen(self, settings: str, log_name: str) -> None:
        def prepare(cluster: LocalCluster) -> None:
            tolerate_stalls(cluster)
            with cluster[1].config.open("a") as config:
                config.write(f"{settings}\nhooks: [{{event: node_inactive, command: ['true']}}]\n")

        self.mount_disk()
        node = self.start(1, prepare)[1]
        with frozen(self.directory):
            self.assertEqual(node.api.send("POST", "/v1/reload").to_json()["changed"], [])
            node.api.send("POST", "/v1/inactive", body={"kind": "snapshot", "expected_ms": 60_000, "wait_ms": 1})
            self.cluster.wait(
                "the hook has run", lambda: node.api.get("/v1/status").to_json()["hooks"][0]["counters"]["done"] > 0
            )
            log = node.config.with_name(log_name)
            self.assertNotIn("reloaded the configuration", log.read_text())
            node.request_stop()
        node.reap()
        self.assertRegex(log.read_text(), "(?s)reloaded the configuration.*node 1 is inactive.*node 1 has stopped")

    def test_node_serves_while_its_log_file_is_frozen(self) -> None:
        self.check_serves_while_frozen("log: {file: own.log}", "own.log")

    def test_node_serves_while_its_standard_output_is_frozen(self) -> None:
        self.check_serves_while_frozen("", "node1.log")

    def test_node_serves_while_a_reload_waits_for_the_configuration(self) -> None:
        node = self.start(1)[1]
        text = node.config.read_text()
        node.config.unlink()
        os.mkfifo(node.config)
        node.signal(signal.SIGHUP)
        with node.config.open("w") as config:  # returns once the node has opened it
            self.assertEqual(node.api.get("/v1/status").to_json()["master"], 1)
            config.write(f"{text}\nlog: {{levels: {{net: debug}}}}\n")
        self.wait_logged(node, "changed: log.levels")


@extended
class AnnouncedPauseTests(PauseCase):
    def test_handshake_survives_and_nothing_is_logged_as_a_problem(self) -> None:
        cluster = self.start(3)
        node = cluster[2]
        for each in cluster.nodes.values():  # the log is written in order, so all lines of the startup precede this
            each.api.send("POST", "/v1/reload")
            self.wait_logged(each, "reloaded the configuration")
        offsets = {each: len(each.log.read_text()) for each in cluster.nodes.values()}
        body = {"kind": "snapshot", "expected_ms": 200_000, "wait_ms": 30_000}
        begun = node.api.send("POST", "/v1/inactive", body=body, wait_s=30).to_json()
        for each in offsets:
            self.wait_logged(each, "node 2 is inactive")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing)
        address = load(node.config).listen.http
        connection = self.enterContext(socket.create_connection((address.host, address.port), TIMEOUT_S))

        def finish(step: Callable[[], bytes | None]) -> bytes | None:
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    return step()
                connection.sendall(outgoing.read())
                received = connection.recv(65536)
                self.assertTrue(received, "the node has closed the connection")
                incoming.write(received)

        finish(tls.do_handshake)  # the client's last message is not sent yet
        node.freeze()
        try:
            time.sleep(max(HANDSHAKE_S, LONG_TIMEOUT_S) + 1)
        finally:
            node.thaw()
        self.wait_logged(node, "resumed after an announced pause")
        tls.write(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        self.assertRegex(finish(tls.read), rb"^HTTP/1\.1 ")

        for each, offset in offsets.items():
            cluster.wait("the link is reset", lambda each=each, at=offset: " is down: " in each.log.read_text()[at:])
        own = node.log.read_text()[offsets[node] :]
        others = "".join(each.log.read_text()[offset:] for each, offset in offsets.items())
        self.assertNotRegex(own, "unannounced|#warn.* is down: ")
        self.assertNotRegex(others, "#warn.*node 2 is down: ")
        node.api.send("DELETE", f"/v1/inactive/{begun['change_id']}")
        wait_for_lowest_master(cluster)
