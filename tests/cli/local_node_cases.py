"""Cases that :mod:`tests.cli.test_local_node` runs as root in its own network namespace, which has 192.0.2.2."""

import os
import re
import select
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from twisted.trial import unittest

from tests.cli.test_local_node import ISOLATED
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.connection.failover import apis, default_node

VBCAST = (sys.executable, "-m", "txvbcast.cli.main")
WWW, ALICE, BOB = 33, 4711, 4712
TIMEOUT_S = 60


class NamespaceCase(unittest.SynchronousTestCase):
    skip = None if os.environ.get(ISOLATED) else "needs its own network namespace"

    def listen(self, uid: int, address: str | tuple[str, int]) -> socket.socket:
        """Listen as ``uid`` on a TCP address or an abstract socket."""
        family = (
            socket.AF_UNIX if isinstance(address, str) else socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        )
        os.seteuid(uid)
        try:
            listener = socket.socket(family)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(f"\0{address}" if isinstance(address, str) else address)
            listener.listen()
        finally:
            os.seteuid(0)
        self.addCleanup(listener.close)
        return listener

    def received(self, listener: socket.socket) -> list[bytes]:
        """Return the data of each connection that ``listener`` has got."""
        found = []
        while select.select([listener], [], [], 0)[0]:
            with listener.accept()[0] as connection:
                found.append(connection.recv(65536))
        return found


class DiscoveryTests(NamespaceCase):
    def test_only_node_is_found_and_otherwise_the_default_stays(self) -> None:
        self.assertEqual(default_node(), "127.0.0.1:8412")
        for name, address in (("9002", "127.0.0.1:9002"), ("127.0.0.2:9", "127.0.0.2:9"), ("[::1]:9", "[::1]:9")):
            with self.listen(0, f"vbcast-http-{name}"):
                self.assertEqual(default_node(), address)
                with self.listen(0, "vbcast-http-9012"):
                    self.assertEqual(default_node(), "127.0.0.1:8412")

    def test_open_connections_and_sockets_of_other_users_do_not_count(self) -> None:
        node, stranger = self.listen(0, "vbcast-http-9002"), self.listen(WWW, "vbcast-http-9012")
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(node.getsockname())
            with node.accept()[0]:
                self.assertEqual(default_node(), "127.0.0.1:9002")
        self.assertEqual((self.received(node), self.received(stranger)), ([b""], [b""]))

    def test_no_other_socket_is_contacted(self) -> None:
        names = ("other", "vbcast-http-x", "vbcast-http-9002x", "a @vbcast-http-9002", ("127.0.0.1", 8422))
        others = [self.listen(0, name) for name in names]
        self.assertEqual(default_node(over_tcp=True), "127.0.0.1:8412")
        self.assertEqual([self.received(each) for each in others], [[]] * len(names))


class PlaintextTests(NamespaceCase):
    def send(self, node: str | None) -> str:
        """Send a secret to a listener that never responds, and return the error message."""
        (api,) = apis(node)
        return self.assertRaises(CommandError, api.send, "PUT", "/", body=b"secret", wait_s=0.05).message

    def test_nothing_is_sent_to_another_user_at_any_local_address(self) -> None:
        for address, nodes in (
            (("127.0.0.1", 8412), (None, "localhost", "0.0.0.0", "[::ffff:127.0.0.1]")),
            (("0.0.0.0", 8412), (None, "127.0.0.9", "192.0.2.2")),
            (("::", 8412), (None, "[::1]", "[::]", "192.0.2.2")),
            (("192.0.2.2", 8412), ("192.0.2.2",)),
            ("vbcast-http-8412", (None, "localhost")),
            ("vbcast-http-127.0.0.1:8412", (None,)),
        ):
            with self.listen(WWW, address) as listener:
                for node in nodes:
                    self.assertRegex(self.send(node), "^nothing was sent to .* set VBCAST_NODE_USER=", (address, node))
                self.assertEqual(b"".join(self.received(listener)), b"")

    def test_trusted_listener_and_typed_scheme_get_the_request(self) -> None:
        for uid, address, node in (
            (0, ("127.0.0.1", 8412), None),
            (0, ("::", 8412), "192.0.2.2"),
            (ALICE, ("127.0.0.1", 8412), "http://127.0.0.1:8412"),
            (WWW, "vbcast-http-8412", "http://127.0.0.1:8412"),
        ):
            with self.listen(uid, address) as listener:
                self.send(node)
                self.assertIn(b"secret", b"".join(self.received(listener)), (address, node))

    def test_socket_with_the_more_specific_name_does_not_displace_the_node(self) -> None:
        node, stranger = self.listen(0, "vbcast-http-8412"), self.listen(WWW, "vbcast-http-127.0.0.1:8412")
        self.send(None)
        self.assertEqual([b"secret" in b"".join(self.received(each)) for each in (node, stranger)], [True, False])


class RealNodeTests(NamespaceCase):
    """An ordinary user's node at 192.0.2.2:9012, in a directory whose path is too long for a socket."""

    def as_user(self, uid: int, *command: str) -> tuple[str, ...]:
        reads = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")  # Python may be in root's home
        return ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *reads, *command)

    def vbcast(self, uid: int, *words: str, **environment: str) -> tuple[int, str]:
        command, variables = self.as_user(uid, *VBCAST, *words), {**self.environment, **environment}
        ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S)
        return ran.returncode, ran.stdout + ran.stderr

    def setUp(self) -> None:
        self.environment = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        home = tempfile.TemporaryDirectory()
        self.addCleanup(home.cleanup)
        os.chown(home.name, ALICE, ALICE)
        self.directory = Path(home.name, "long" * 40)
        words = ("init", str(self.directory), "--nodes", "1", "--base-port", "9000", "--host", "192.0.2.2")
        code, output = self.vbcast(ALICE, *words)
        self.assertEqual(code, 0, output)
        twistd = (str(Path(sys.executable).with_name("twistd")), "-n", "vbcast", "--config", "node1.yaml")
        node = subprocess.Popen(
            self.as_user(ALICE, *twistd), cwd=self.directory, env=self.environment, stdout=subprocess.DEVNULL
        )
        self.addCleanup(node.wait)
        self.addCleanup(node.kill)
        until_s = time.monotonic() + TIMEOUT_S
        while (added := self.vbcast(ALICE, "role", "add", "any"))[0]:
            self.assertTrue(node.poll() is None and time.monotonic() < until_s, added)

    def test_container_on_the_hosts_network_and_pids_needs_the_nodes_files(self) -> None:
        """The container runs as root with a few capabilities, which do not let it inspect other processes."""
        confined = ("setpriv", "--bounding-set=-all,+dac_override,+chown,+kill", "--inh-caps=-all")
        environment = {**self.environment, "VBCAST_NODE_USER": str(ALICE)}

        def in_container(prepare: str) -> subprocess.CompletedProcess[str]:
            command = ("unshare", "--mount", "sh", "-c", f'{prepare} && exec "$@"', "sh", *confined, *VBCAST)
            return subprocess.run(
                (*command, "role", "list"), env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
            )

        without = in_container(f"mount -t tmpfs none {self.directory.parent}")
        self.assertEqual((without.returncode, without.stdout), (2, ""))
        self.assertIn("outside any container", without.stderr)
        self.assertIn("any", in_container("true").stdout)

    def test_each_user_finds_the_node_or_learns_what_to_do(self) -> None:
        named, certs = {"VBCAST_NODE_USER": str(ALICE)}, self.directory / "certs"
        self.assertEqual(self.vbcast(ALICE, "kv", "put", "k", "v")[0], 0)
        self.assertEqual(self.vbcast(0, "kv", "get", "k", SUDO_UID=str(ALICE)), (0, "v"))
        self.assertEqual(self.vbcast(BOB, "kv", "get", "k", "--cert", str(certs / "admin.pem"), **named), (0, "v"))
        for uid, words, environment, says in (
            (0, ("--node", "127.0.0.1:9012"), {}, f"set VBCAST_NODE_USER={ALICE}"),
            (BOB, (), named, "--cert FILE, or use sudo"),
            (ALICE, ("--node", "192.0.2.2:9013"), {}, re.escape("is the etcd port (listen.etcd)")),
            (ALICE, ("--node", "192.0.2.2:9013", "--ca", str(certs / "ca.pem")), {}, "is the etcd port"),
        ):
            self.assertRegex(self.vbcast(uid, "status", *words, **environment)[1], says)
