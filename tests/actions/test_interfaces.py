"""Tests of the command line and the HTTP API of actions, against one real node."""

import io
import os
import pty
import subprocess
import sys
from typing import Any
from unittest import mock

from twisted.trial import unittest

from tests.actions.real_nodes import ACTIONS, BLOCK, RealActionCase
from tests.cluster.running import endpoint, environment_of_clients
from tests.docs.test_configuration import LEAST
from tests.tiers import extended
from txvbcast import Service
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.cli import main as cli
from txvbcast.client.blocking import connect
from txvbcast.config.file import parse
from txvbcast.deploy.init_files import CERTS
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire.actions import ACTIONS_MANAGER, INPUT_BYTES_MAX
from txvbcast.wire.labels import INTERNAL_PREFIX


class OneNodeCase(RealActionCase):
    def setUp(self) -> None:
        super().setUp()
        self.configure(1)
        self.run_cluster()
        self.wait_until("the quota is in the log", lambda: self.cluster[1].status()["kv_stores"][0]["quota_bytes"])
        self.api = self.cluster[1].api

    def problem(self, api: Api, method: str, path: str, body: Any = None) -> str:
        """Send a request, and return the kind of its error, or an empty string if it succeeds."""
        try:
            api.send(method, path, body=body, wait_s=10)
        except CommandError as failed:
            return failed.kind
        return ""


class EmbeddedTests(unittest.SynchronousTestCase):
    def test_application_cannot_submit_the_commands_of_actions(self) -> None:
        service = Service(parse(LEAST, "f"))
        for name in (ACTIONS_MANAGER, INTERNAL_PREFIX + ACTIONS_MANAGER):
            self.assertRaises(ValueError, service.submit, name, b"")


class InputTests(unittest.SynchronousTestCase):
    def test_closed_stdin_is_a_usage_error(self) -> None:
        err = io.StringIO()
        with mock.patch.multiple(sys, stdin=None, stderr=err):
            self.assertEqual(cli.main(["action", "run", "deploy", "--input", "-"]), ExitCode.USAGE)
        self.assertIn("stdin is closed", err.getvalue())


class LifeCycleTests(OneNodeCase):
    def test_run_is_vetoed_fails_is_reported_and_is_retried(self) -> None:
        self.behave("check", 1, r"printf 'bad \033[2J config\n'; exit 7")
        vetoed = self.deploy("one")
        self.assertEqual(
            (vetoed.code, vetoed.out), (1, "node1  REFUSED: exited with code 7\n    bad \\x1b[2J config\n")
        )

        self.behave("check", 1, 'echo "$VBCAST_ACTION $VBCAST_RUN_ID $VBCAST_ARG_VERSION"')
        self.behave("apply", 1, "echo disk full; exit 2")
        failed = self.deploy("two", "--arg", "version=1.2", "--json")
        (host,) = failed.json["hosts"]
        self.assertEqual((failed.code, host["check"]["output"]), (5, "deploy two 1.2"))
        self.assertEqual(host["apply"], {"problem": "exited with code 2", "exit_status": 2, "output": "disk full"})

        alarm = "run two failed on node1: apply: exited with code 2"
        for words in (("status",), ("doctor",), ("action", "list")):
            self.assertIn(alarm, self.vbcast(*words).out)
        self.assertIn("    apply: disk full", self.vbcast("action", "show", "two").out)
        metric = b'txvbcast_action_failed{action="deploy",member="1",name="node1"} '
        self.assertIn(metric + b"1", self.api.get("/metrics").content)
        self.assertEqual([event["run"] for event in self.events(1, "action_failed")], ["two"])

        self.behave("apply", 1)
        retried = self.vbcast("action", "retry", "two")
        self.assertEqual((retried.code, retried.out), (0, "node1  checked  applied\n"))
        self.assertNotIn(alarm, self.vbcast("status").out)
        self.assertIn(metric + b"0", self.api.get("/metrics").content)
        self.assertEqual(self.deploy("two", "--arg", "version=1.2").code, 0)
        self.assertEqual(self.journal(1), ["check one", *["check two", "apply two"] * 2])
        history = [line.split() for line in self.vbcast("action", "history").out.splitlines()[1:]]
        self.assertEqual([(row[0], row[4]) for row in history], [("one", "vetoed"), ("two", "applied")])


@extended
class InterfaceTests(OneNodeCase):
    def test_invalid_requests_are_rejected_without_a_transaction(self) -> None:
        self.deploy("first")  # the host has declared its policies before it votes
        performed = self.api.get("/v1/status").field("performed", int)
        for words, code, text in (
            (("run", "deplyo"), 1, "this node has no action deplyo (it has: deploy)"),
            (("run", "deploy", "--arg", "version=$(id)"), 2, "argument version must match"),
            (("run", "deploy", "--arg", "PATH=/"), 2, "unknown argument 'PATH'"),
            (("run", "deploy", "--arg", "version"), 2, "expected NAME=VALUE"),
            (("run", "deploy", "--id", "a/b"), 2, "id: expected 1 to 64 letters"),
            (("run", "deploy", "--input", "/dev/zero"), 2, "exceeds the limit"),
            (("run", "deploy", "--input", "missing"), 2, "No such file"),
            (("show", "none"), 1, "run none does not exist"),
            (("retry", "none"), 1, "run none does not exist"),
            (("history", "deplyo"), 1, "this node has no action deplyo"),
        ):
            ran = self.vbcast("action", *words)
            self.assertEqual(ran.code, code, ran.err)
            self.assertIn(text, ran.err)
        path = "/v1/actions/deploy/runs"
        self.assertEqual(self.problem(self.api, "POST", path, {"input": "x" * (INPUT_BYTES_MAX + 1)}), "too-large")
        self.assertEqual(self.problem(self.api, "POST", path, {"mode": "broadcast"}), "bad-request")
        with connect(endpoint(self.cluster[1]), tls=self.cluster.credentials) as client:
            for name in (ACTIONS_MANAGER, INTERNAL_PREFIX + ACTIONS_MANAGER):
                self.assertEqual(self.problem(self.api, "POST", "/v1/tx", {"rm": name, "payload": ""}), "bad-request")
                self.assertRaisesRegex(ValueError, "vbcast action run|reserved", client.submit, name, b"")
        self.assertEqual(self.api.get("/v1/status").field("performed", int), performed)

    def test_largest_input_reaches_the_commands(self) -> None:
        ran = self.vbcast("action", "run", "deploy", "--input", "-", stdin="\x01" * INPUT_BYTES_MAX)
        self.assertEqual(ran.code, 0, ran.err)
        self.assertEqual([len(line) for line in self.journal(1)], [len("check ") + INPUT_BYTES_MAX] * 2)

    def test_only_a_role_that_names_the_action_may_run_it_or_see_its_output(self) -> None:
        self.deploy("first")
        self.vbcast("role", "add", "ci")
        self.vbcast("role", "allow", "ci", "run", "other")
        self.vbcast("user", "add", "eve", "--role", "write", "--role", "ci")
        token = self.api.send("POST", "/v1/tokens", body={"user": "eve"}, wait_s=10).field("token", str)
        eve = Api(self.api.url, ClientCredentials(ca=self.folder / CERTS / "ca.pem", token=token))

        def problems() -> list[str]:
            requests = [("POST", "/v1/actions/deploy/runs", {}), ("POST", "/v1/runs/first/retry", None)]
            return [self.problem(eve, *request) for request in (*requests, ("GET", "/v1/runs/first", None))]

        self.assertEqual((problems(), eve.get("/v1/runs").objects("runs")), (["forbidden"] * 3, []))
        self.assertIn("allows: run deploy; run other", self.vbcast("role", "allow", "ci", "run", "deploy").out)
        self.vbcast("user", "revoke", "eve", "write")
        self.assertEqual(problems(), ["", "aborted", ""])
        self.assertEqual(eve.get("/v1/runs").objects("runs")[-1]["user"], "eve")
        self.vbcast("role", "forbid", "ci", "--action", "deploy")
        self.vbcast("user", "grant", "eve", "operate")
        self.assertEqual(problems(), ["forbidden", "forbidden", ""])

    def test_reload_adds_an_action_whose_commands_hang_crash_or_leave_a_child(self) -> None:
        cases = {
            "hangs": ("sleep 1000", "timed out after 2s"),
            "crashes": ("kill -SEGV $$", "terminated by signal 11"),
            "forks": ("sleep 1000 & true", "timed out after 2s, because it left a child process running"),
        }
        with self.cluster[1].config.open("a") as config:
            for name, (code, _) in cases.items():
                config.write(f"  {name}: {{apply: [sh, -c, '{code}'], timeout: 2s}}\n")
        self.assertEqual(self.vbcast("reload", "--json").json["changed"], ["actions"])
        for name, (_, problem) in cases.items():
            ran = self.vbcast("action", "run", name)
            self.assertEqual((ran.code, ran.out), (5, f"node1  checked  FAILED: {problem}\n"))

    def test_failure_can_be_dismissed_once_its_action_is_removed(self) -> None:
        self.behave("apply", 1, "exit 2")
        self.assertEqual(self.deploy("one").code, 5)
        self.assertIn("this node still has action deploy", self.vbcast("action", "dismiss", "deploy").err)
        config = self.cluster[1].config
        config.write_text(config.read_text().replace(ACTIONS, ""))
        self.assertEqual(self.vbcast("reload").code, 0)
        self.assertIn("vbcast action dismiss deploy", self.vbcast("action", "list").out)
        self.assertEqual(self.vbcast("action", "dismiss", "deploy", "--json").json, {"action": "deploy"})
        self.assertNotIn("run one failed", self.vbcast("status").out)
        self.assertEqual(self.vbcast("action", "show", "one", "--json").json["outcome"], "failed")
        self.assertIn("action deploy has no failures", self.vbcast("action", "dismiss", "deploy").err)

    def test_terminal_shows_progress_and_a_lost_node_leaves_the_outcome_unknown(self) -> None:
        self.behave("apply", 1, f"echo $VBCAST_RUN_ID >> ids; {BLOCK}")
        terminal, other_end = pty.openpty()
        self.addCleanup(os.close, terminal)
        words = ["--node", self.api.url, "action", "run", "deploy", "--id", "one", "--timeout", "3s"]
        command = [sys.executable, "-m", "txvbcast.cli.main", *words]
        environment = {**environment_of_clients(self.cluster), "TERM": "xterm"}
        with subprocess.Popen(command, stdout=other_end, stderr=subprocess.PIPE, env=environment) as process:
            os.close(other_end)
            shown = b""
            while b"node1  checked  applying" not in shown:
                shown += os.read(terminal, 4096)
            self.wait_until("apply has started", (self.folder / "ids").exists)
            self.cluster[1].kill()
            self.assertIn(b"vbcast action show one", process.communicate()[1])
        self.assertEqual(process.returncode, 4)
        self.behave("apply", 1, "echo $VBCAST_RUN_ID >> ids")
        self.restart(1)
        self.wait_for_hosts("one", "applied")
        self.assertEqual((self.folder / "ids").read_text(), "one\none\n")


@extended
class RestoreTests(OneNodeCase):
    def check_cluster(self) -> None:
        """Check only for logged errors, because the test replaces its cluster."""
        self._check_for_defects()

    def test_restore_repeats_no_run_and_holds_an_unfinished_one_for_a_retry(self) -> None:
        self.deploy("one")
        self.behave("apply", 1, BLOCK)
        self.begin("two")
        self.wait_until("apply has started", lambda: "apply two" in self.journal(1))
        backup, old = self.folder / "backup", self.cluster
        self.assertEqual(self.vbcast("backup", backup).code, 0)
        (self.folder / "go").touch()
        self.wait_for_hosts("two", "applied")
        old.stop()
        self.configure(1)
        restored = self.vbcast("restore", backup, self.folder)
        self.assertEqual(restored.code, 0, restored.err)
        self.run_cluster()
        self.wait_for_hosts("two", "unknown")
        self.assertIn("run two failed on node1: no result is recorded", self.vbcast("status").out)
        self.assertEqual(self.vbcast("action", "retry", "two").code, 0)
        self.assertEqual(self.journal(1), ["check two", "apply two"])
