"""The watcher's start, with scripted nodes on virtual time. ``tests/test_debian.py`` runs it under systemd."""

import json
import os
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import attrs
from twisted.internet.defer import Deferred, execute, succeed
from twisted.internet.task import Clock, deferLater
from twisted.trial import unittest

from tests import ROOT
from tests.adapters.fake_proxmox import FakeProxmox
from tests.adapters.management import HttpsServer
from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from tests.security.certified import directory
from tests.tiers import extended
from txvbcast.adapters.management_api import DEFAULT_TIMEOUT
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.config.units import parse_duration
from txvbcast.watcher.cluster import TIMEOUT_S, WatchedCluster
from txvbcast.watcher.startup import check_setup

REFUSED, BAD_TOKEN = CommandError("unreachable", "refused"), CommandError("unauthenticated", "unknown token")
TIMED_OUT = CommandError("unreachable", "timed out")
#: Runs ``vbcast`` with a request timeout that a busy machine cannot exceed.
PATIENT_VBCAST = f"""
from txvbcast.adapters import management_api
from txvbcast.cli.main import main

management_api.DEFAULT_TIMEOUT = "{WAIT_S}s"
raise SystemExit(main())
"""
#: Runs ``vbcast``, which receives SIGTERM while its lookup of the platform's name hangs.
STOPPED_DURING_LOOKUP = """
import os, signal, socket, threading
from txvbcast.cli.main import main

def look_up(host, *args, real=socket.getaddrinfo, **kwargs):
    if host != "platform.test":
        return real(host, *args, **kwargs)
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

socket.getaddrinfo = look_up
raise SystemExit(main())
"""


@attrs.define
class ScriptedNode:
    """The client of the node whose ID is ``url``. It raises the node's entry in ``errors``."""

    url: str
    errors: dict[str, CommandError]

    def persistent(self):
        return nullcontext(self)

    def for_address(self, address):
        return ScriptedNode(address, self.errors)

    def get(self, path, wait_s):
        if self.url in self.errors:
            raise self.errors[self.url]
        members = [{"node_id": k, "name": f"node{k}", "http": str(k), "standing": "normal"} for k in (1, 2, 3)]
        status = {"node_id": int(self.url), "state": "normal", "members": members, "quorum": {"ok": True}}
        return ApiResponse(self.url, {}, json.dumps(status).encode(), False)

    def send(self, method, path, query, body, wait_s):
        return self.get(path, wait_s)


class StartTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.clock, self.errors, self.started_s = Clock(), {}, []
        self.timeout_s = TIMEOUT_S

    def start(self, *members, platform_check=None):
        cluster = WatchedCluster([ScriptedNode(each, self.errors) for each in "123"], self.clock, self.run_request)
        on_started = lambda: self.started_s.append(self.clock.seconds())  # noqa: E731
        checking = check_setup(cluster, members or ["node1"], platform_check or succeed(None), on_started)
        result = Deferred.fromCoroutine(checking)
        self.advance(10)
        return result

    def run_request(self, call):
        result = Deferred()

        def finish(outcome):
            is_slow = getattr(outcome, "value", None) is TIMED_OUT
            self.clock.callLater(self.timeout_s if is_slow else 0, result.callback, outcome)

        execute(call).addBoth(finish)
        return result

    def advance(self, seconds):
        self.clock.pump([0] + [0.125] * (8 * seconds))

    def problem(self, result):
        return self.failureResultOf(result, CommandError).value.message

    def test_unknown_member_does_not_stop_the_others(self):
        self.successResultOf(self.start("node9", "node2"))
        self.assertEqual(self.started_s, [0])

    def test_start_fails_if_no_member_is_known(self):
        self.assertIn("no member is named 'a' or 'b'; the members are: node1, ", self.problem(self.start("a", "b")))
        self.assertEqual(self.started_s, [])

    def test_rejected_token_fails_the_start_although_a_node_and_the_platform_hang(self):
        self.errors.update({"1": TIMED_OUT, "2": BAD_TOKEN, "3": REFUSED})
        self.assertIn("unknown token", self.problem(self.start(platform_check=Deferred())))
        self.assertEqual(self.started_s, [])

    def test_late_rejection_by_the_platform_fails_the_start(self):
        for error in (None, REFUSED, TIMED_OUT):
            self.errors.update(dict.fromkeys("123", error) if error else {})
            platform_check = Deferred()
            result = self.start(platform_check=platform_check)
            platform_check.errback(CommandError("forbidden", "status 401"))
            self.assertEqual((self.problem(result), self.started_s), ("status 401", []))

    def test_silent_platform_and_silent_cluster_are_awaited_together(self):
        self.timeout_s = 3 * TIMEOUT_S
        self.errors.update(dict.fromkeys("123", TIMED_OUT))
        self.start(platform_check=deferLater(self.clock, 5))
        self.assertEqual(self.started_s, [5])

    def test_start_that_has_failed_is_not_reported_when_the_platform_responds(self):
        self.timeout_s = 2 * TIMEOUT_S
        self.errors.update({"1": TIMED_OUT, "2": BAD_TOKEN, "3": REFUSED})
        self.assertIn("unknown token", self.problem(self.start(platform_check=deferLater(self.clock, 5))))
        self.assertEqual(self.started_s, [])

    def test_token_that_one_node_does_not_know_yet_is_accepted(self):
        self.errors["1"] = BAD_TOKEN
        self.successResultOf(self.start())

    def test_stopped_cluster_does_not_delay_the_start_and_is_awaited(self):
        self.errors.update(dict.fromkeys("123", REFUSED))
        result = self.start()
        self.assertNoResult(result)
        self.errors.clear()
        self.advance(2)
        self.successResultOf(result)
        self.assertEqual(self.started_s, [0])

    def test_silent_cluster_delays_the_start_by_less_than_three_seconds_and_is_checked_later(self):
        self.timeout_s = 3 * TIMEOUT_S
        self.errors.update(dict.fromkeys("123", TIMED_OUT))
        result = self.start()
        (started_s,) = self.started_s
        self.assertLess(started_s, 3)
        self.errors.update(dict.fromkeys("123", BAD_TOKEN))
        self.advance(10)
        self.assertIn("unknown token", self.problem(result))


class ProcessTests(unittest.SynchronousTestCase):
    def setUp(self):
        stopped_node = self.enterContext(socket.socket())
        stopped_node.bind(("127.0.0.1", 0))
        self.node = f"127.0.0.1:{stopped_node.getsockname()[1]}"

    @extended
    def test_token_that_proxmox_rejects_after_its_delay_fails_the_start(self):
        folder = Path(self.mktemp()).absolute()
        certs, token_file = directory(folder, "f" * 32), folder / "token"
        token_file.write_text("a@pve!b=mistyped")
        proxmox = FakeProxmox()
        self.assertLess(proxmox.rejection_delay_s, parse_duration(DEFAULT_TIMEOUT))
        server = HttpsServer(self, certs, proxmox.respond)
        systemd = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind("")
        environment = {**os.environ, "NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}"}
        words = ["--url", server.url, "--token-file", token_file, "--ca-file", certs.ca, "103=node1"]
        command = [sys.executable, "-c", PATIENT_VBCAST, "watch", "proxmox", "--node", self.node, *words]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(done.returncode, ExitCode.REFUSED, done.stderr)
        self.assertIn("status 401; check that the credential", done.stderr)
        self.assertRaises(BlockingIOError, systemd.recv, 100, socket.MSG_DONTWAIT)

    @extended
    def test_hanging_name_lookup_does_not_delay_the_exit(self):
        folder = Path(self.mktemp()).absolute()
        ca_file, token_file = directory(folder, "f" * 32).ca, folder / "token"
        token_file.write_text("a@pve!b=c")
        words = ["--url", "https://platform.test", "--token-file", token_file, "--ca-file", ca_file, "103=node1"]
        command = [sys.executable, "-c", STOPPED_DURING_LOOKUP, "watch", "proxmox", "--node", self.node, *words]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(done.returncode, ExitCode.DONE, done.stderr)


class OptionTests(unittest.SynchronousTestCase):
    def test_invalid_option_or_guest_is_named(self):
        api = ("--node", "127.0.0.1:1", "--url", "https://127.0.0.1:1")
        for words, expected in (
            (("proxmox", "--token-file", "/t", "web1=node1"), "GUEST=MEMBER: expected a VM's ID"),
            (("proxmox", "--token-file", "t", "103=node1"), "--token-file: expected the absolute path"),
            (("vcenter", "--login", "a", "--password-file", "/p", "42=node1"), "such as vm-42, got '42'"),
            (("vcenter", "--login", "", "--password-file", "/p", "vm-42=node1"), "--login: expected a string"),
            (("kubevirt", "--namespace", "../a", "--token-file", "/t", "a=node1"), "--namespace: expected a Kub"),
            (("kubevirt", "--namespace", "a", "--token-file", "/t", "../a=node1"), "GUEST=MEMBER: expected a Kub"),
        ):
            self.assertIn(expected, vbcast("watch", *words, *api, code=ExitCode.USAGE).stderr)
