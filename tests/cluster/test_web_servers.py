"""The blocking client under real pre-forking web servers, and in the green threads of gevent and eventlet."""

import fcntl
import json
import signal
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from tests.cluster.running import ClusterCase, endpoint, environment_of_clients
from tests.net.samples import free_port
from tests.patience import WAIT_S
from tests.tiers import extended
from tests.tools import tool

HOST = "127.0.0.1"
APPLICATION = "tests.cluster.web_application:application"
WORKERS = 3
INCREMENTS = 30


class OneNodeCase(ClusterCase):
    has_other_clients = True

    def start_node(self):
        """Start the node, and return its endpoint without a transport, for which clients use ``$VBCAST_CERT``."""
        return endpoint(self.start(1)[1]).removeprefix("tcp:")


@extended
class WebServerTests(OneNodeCase):
    def serve(self, program, *options):
        """Run the application on a web server, and wait until it listens. ``{}`` in an option is its address."""
        path, node = tool(program), self.start_node()
        self.port, self.gate = free_port(), Path(self.mktemp()).absolute()
        self.gate.mkdir()
        self.log = self.gate / "server.log"
        with self.log.open("w") as log:
            self.server = subprocess.Popen(
                [path, *(option.format(f"{HOST}:{self.port}") for option in options)],
                env=environment_of_clients(self.cluster) | {"NODE_ENDPOINT": node, "GATE": str(self.gate)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.addCleanup(self.stop_server)
        self.wait_for_server("the server listens", self.is_listening)

    def stop_server(self):
        self.server.send_signal(signal.SIGINT)  # both servers then stop their workers at once
        try:
            self.server.wait(WAIT_S)
        finally:
            self.server.kill()

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

    def wait_for_server(self, what, condition):
        self.wait_until(what, lambda: self.server.poll() is not None or condition())
        self.assertIsNone(self.server.poll(), self.log.read_text())

    def request_concurrently(self, path, count):
        """Send ``count`` requests, at least one to each worker, and return the responses.

        No request uses the client until all have been sent.
        """
        for announcement in self.gate.glob("*.worker"):
            announcement.unlink()
        connections = []
        with (self.gate / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for sent in range(1, count + 1):
                connections.append(self.enterContext(closing(HTTPConnection(HOST, self.port, timeout=WAIT_S))))
                connections[-1].request("POST", path, headers={"Connection": "close"})
                self.wait_for_server(
                    "another worker has a request",
                    lambda sent=sent: len(list(self.gate.glob("*.worker"))) >= min(sent, WORKERS),
                )
        try:
            responses = [connection.getresponse() for connection in connections]
        except ConnectionError as error:  # uWSGI sends no response if the application raises an exception
            self.fail(f"{error!r}; the server's log:\n{self.log.read_text()}")
        self.assertEqual([each.status for each in responses], [200] * count, self.log.read_text())
        return [json.load(each) for each in responses]

    def check_workers(self):
        claims = self.request_concurrently("/claim", WORKERS)  # each worker's first write
        self.assertEqual(sorted(each["result"] for each in claims), [False] * (WORKERS - 1) + [True])
        importer = claims[0]["importer"]
        self.assertEqual(importer["pid"], self.server.pid, "the client must connect before the fork")
        self.assertEqual(len({each["session"] for each in [importer, *claims]}), WORKERS + 1)

        increments = self.request_concurrently("/increment", INCREMENTS)
        self.assertEqual(sorted(each["result"] for each in increments), list(range(1, INCREMENTS + 1)))
        self.assertEqual({each["pid"] for each in increments}, {each["pid"] for each in claims})

    def test_uwsgi_workers_have_one_winner_and_an_exact_counter(self):
        """By default, uWSGI forks without running Python's fork handlers."""
        options = "--master", "--processes", str(WORKERS), "--need-app"
        self.serve("uwsgi", *options, "--http-socket", "{}", "--module", APPLICATION)
        self.check_workers()

    def test_preloaded_gevent_workers_of_gunicorn_have_one_winner_and_an_exact_counter(self):
        """Each worker patches the standard library after the client has connected."""
        options = "-k", "gevent", "--preload", "-w", str(WORKERS), "--timeout", "0", "--no-control-socket"
        self.serve("gunicorn", *options, "--bind", "{}", APPLICATION)
        self.check_workers()


@extended
class GreenThreadTests(OneNodeCase):
    def check(self, framework, when):
        child = subprocess.run(
            [tool("servers-python"), "-m", "tests.cluster.green_child", framework, when, self.start_node()],
            env=environment_of_clients(self.cluster),
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        self.assertEqual(child.returncode, 0, child.stderr)

    def test_timeouts_and_locks_work_if_gevent_patches_before_connect(self):
        self.check("gevent", "before")

    def test_timeouts_and_locks_work_if_gevent_patches_after_connect(self):
        self.check("gevent", "after")

    def test_timeouts_and_locks_work_if_eventlet_patches_before_connect(self):
        self.check("eventlet", "before")

    def test_timeouts_and_locks_work_if_eventlet_patches_after_connect(self):
        self.check("eventlet", "after")
