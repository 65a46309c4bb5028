"""Tests of a node's process as operators and supervisors see it: signals, exit status, logging and systemd."""

import contextlib
import datetime
import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.test_tap import ROOT, TWISTD
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.config import EVENT_KINDS
from txvbcast.config.file import load
from txvbcast.daemon.logs import Level
from txvbcast.daemon.process import NodeProcess
from txvbcast.daemon.systemd import HANG_CHECKS, Supervisor
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity

#: The longest time that a test waits for anything.
TIMEOUT_S = 60.0

#: A script that starts a daemon, adopts it as a subreaper, terminates it when stdin closes, and prints its exit status.
ADOPTER = """
import ctypes, os, subprocess, sys
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0  # PR_SET_CHILD_SUBREAPER
print(subprocess.run(sys.argv[2:]).returncode, flush=True)
sys.stdin.read()
process = int(open(sys.argv[1]).read())
os.kill(process, 15)
print(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
"""


def wait(what: str, condition: Callable[[], object]) -> None:
    """Wait until ``condition`` holds."""
    began_s = time.monotonic()
    while not condition():
        if time.monotonic() - began_s > TIMEOUT_S:
            raise AssertionError(f"not within {TIMEOUT_S:.0f} s: {what}")
        time.sleep(0.02)


@extended
class ProcessTests(unittest.TestCase):
    """One node, run by twistd."""

    timeout = 240

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()).absolute()
        self.base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (self.config,) = write_cluster(self.directory, 1, ["127.0.0.1"], self.base_port, "test", insecure=True)
        self.api = Api(f"http://127.0.0.1:{self.base_port + 12}")
        self.log = self.directory / "node1.log"

    def configure(self, text: str) -> None:
        self.config.write_text(f"{self.config.read_text()}\n{text}\n")

    def command(self, *words: str) -> list[str]:
        return [sys.executable, "-c", TWISTD, *words, "vbcast", "--config", str(self.config)]

    @contextlib.contextmanager
    def running(self, *words: str, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a node in the foreground, with its output redirected to a file."""
        environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        with (self.directory / "printed").open("ab") as printed:
            process = subprocess.Popen(self.command("-n", *words), stdout=printed, stderr=printed, env=environment)
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def printed(self) -> str:
        return (self.directory / "printed").read_text()

    def serves(self) -> bool:
        try:
            return self.api.get("/v1/status").to_json()["quorum"]["ok"]
        except CommandError:
            return False

    def test_sigterm_stops_a_foreground_node_with_status_zero(self) -> None:
        with self.running() as process:
            wait("the node serves", self.serves)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("node 1 has stopped", self.printed())

    def test_twisteds_routine_lines_appear_only_at_debug_level(self) -> None:
        routine = re.compile(r"starting on|Port .* Closed|(Starting|Stopping) (factory|protocol|reactor)|Main loop")
        config, environment = self.config.read_text(), {**os.environ, "PYTHONPATH": str(ROOT)}
        twist = [sys.executable, "-m", "twisted", "--log-format=text", "vbcast", "--config", str(self.config)]
        for command, level in ((self.command("-n"), "info"), (twist, "info"), (twist, "debug")):
            self.config.write_text(f"{config}\nlog: {{level: {level}}}\n")
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
                try:
                    wait("the node serves", self.serves)
                finally:
                    process.terminate()
                output, _ = process.communicate(timeout=TIMEOUT_S)
            self.assertIn("#info] SIGTERM", output)
            self.assertEqual(bool(routine.search(output)), level == "debug", output)

    def test_hooks_run_for_every_event_and_are_killed_at_shutdown(self) -> None:
        reported, endless = self.directory / "told", self.directory / "endless"
        self.configure(
            "hooks:\n"
            f"  - {{event: '*', command: [sh, -c, 'echo \"$VBCAST_EVENT\" >>\"{reported}\"']}}\n"
            f"  - {{event: mastership, command: [sh, -c, 'echo $$ >\"{endless}\"; sleep 1000; exit']}}\n"
        )
        with self.running() as process:
            wait("the node serves", self.serves)
            wait("a command runs", lambda: endless.exists() and endless.read_text())
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertRaises(ProcessLookupError, os.killpg, int(endless.read_text()), 0)
        logged = re.findall(rf"(?m)^\S+ \[[^]]*\] .* \[({'|'.join(EVENT_KINDS)})\]", self.printed())
        self.assertEqual(reported.read_text().split(), logged)

    def test_sigterm_during_startup_stops_the_node_cleanly(self) -> None:
        with self.running() as process:
            wait("the node has started", lambda: "started: incarnation" in self.printed())
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("node 1 has stopped", self.printed())

    def test_sigterm_stops_a_daemon_and_removes_its_pid_file(self) -> None:
        words = [sys.executable, "-c", ADOPTER, str(self.directory / "node1.pid"), *self.command()]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        adopted = subprocess.run(words, input="", capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
        self.assertEqual((adopted.stdout.split(), adopted.stderr), (["0", "0"], ""))
        self.assertFalse((self.directory / "node1.pid").exists())

    def test_hook_of_a_daemon_gets_the_callers_locale(self) -> None:
        hook = {"event": "master_changed", "command": ["sh", "-c", "echo $LC_CTYPE >new; mv new locale"]}
        self.configure(f"hooks: [{json.dumps(hook)}]")
        environment = {"PATH": os.defpath, "PYTHONPATH": str(ROOT), "LC_CTYPE": "POSIX"}
        subprocess.run(self.command(), check=True, env=environment, timeout=TIMEOUT_S)
        pid_file, locale = self.directory / "node1.pid", self.directory / "locale"
        self.addCleanup(wait, "the daemon has exited", lambda: not pid_file.exists())
        self.addCleanup(os.kill, int(pid_file.read_text()), signal.SIGTERM)
        wait("the hook has run", locale.exists)
        self.assertEqual(locale.read_text(), "POSIX\n")

    def test_command_returns_if_the_daemon_is_stopped_while_it_waits_for_a_database(self) -> None:
        manager = {"name": "seats", "plugin": "sql-seats", "options": {"url": f"postgresql:///x?host={self.directory}"}}
        with (self.directory / "node1.yaml").open("a") as file:
            file.write(f"resource_managers: [{json.dumps(manager)}]\n")
        environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'examples/sql_seats'}"}
        process = subprocess.Popen(self.command(), stderr=subprocess.PIPE, text=True, env=environment)
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        self.assertIn("is unavailable", process.stderr.readline())
        os.kill(int((self.directory / "node1.pid").read_text()), signal.SIGTERM)
        self.assertEqual(process.wait(TIMEOUT_S), 1)

    def test_stale_pid_file_is_replaced_but_a_running_node_blocks_a_second_start(self) -> None:
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        pid_file = self.directory / "node1.pid"
        for left in (str(os.getpid()), ""):
            pid_file.write_text(left)
            subprocess.run(self.command(), check=True, env=environment, timeout=TIMEOUT_S)
            process = int(pid_file.read_text())
            again = subprocess.run(self.command(), capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
            os.kill(process, signal.SIGTERM)
            wait("the daemon has exited", lambda: not pid_file.exists())
            self.assertEqual((again.returncode, f"running, PID {process}" in again.stderr), (1, True))

    def test_daemon_reports_a_port_in_use_to_the_terminal(self) -> None:
        """The port is bound only after the daemon has detached from the terminal."""
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", self.base_port + 12))
            taken.listen()
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            ended = subprocess.run(self.command(), capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
        self.assertEqual(ended.returncode, 1)
        self.assertRegex(
            ended.stderr, r"listen\.http: cannot listen at 127\.0\.0\.1:\d+: .*; stop the process that is using it"
        )
        self.assertEqual(ended.stderr.count("listen.http: cannot"), 1, "twistd must not repeat a part of the error")
        self.assertFalse((self.directory / "node1.pid").exists())
        self.assertIn("listen.http: cannot listen at", self.log.read_text())

    def lines(self) -> list[dict[str, Any]]:
        """Parse the node's output as JSON lines."""
        return [json.loads(line) for line in self.printed().splitlines()]

    def test_flight_logging_can_be_switched_on_and_off_by_reload(self) -> None:
        before = self.config.read_text()

        def flights() -> set[str]:
            self.api.send("PUT", "/v1/kv/a", body={})
            return {line["message"].split()[0] for line in self.lines() if line["logger"] == "txvbcast.core"}

        self.configure("log: {format: json, to: stderr}")
        with self.running() as process:
            wait("the node serves", self.serves)
            self.assertEqual(flights(), set())
            self.config.write_text(f"{before}log: {{format: json, to: stderr, levels: {{core: debug}}}}\n")
            process.send_signal(signal.SIGHUP)
            wait("each step is logged", lambda: flights() == {"applied", "replied"})
            self.config.write_text(before)
            process.send_signal(signal.SIGHUP)
            wait("the reload is logged", lambda: "log.levels; needs a restart: log.format, log.to" in self.printed())
            names = Counter(line["flight"] for line in self.lines() if "flight" in line)
            self.assertEqual(set(names.values()), {2}, names)
            flights()
            process.terminate()  # the node writes its queued lines before it exits
            process.wait(TIMEOUT_S)
        self.assertEqual(Counter(line["flight"] for line in self.lines() if "flight" in line), names)

    def test_lines_have_priority_prefixes_when_output_goes_to_the_journal(self) -> None:
        (self.directory / "printed").touch()
        found = (self.directory / "printed").stat()
        self.configure("limits: {clients: 100000}")  # too many, so that the node logs a warning
        with self.running(JOURNAL_STREAM=f"{found.st_dev}:{found.st_ino}"):
            wait("the node logs", lambda: self.serves() and "#warn]" in self.printed() and "#info]" in self.printed())
        lines = self.printed().splitlines()
        self.assertEqual({line[:3] for line in lines}, {"<4>", "<6>"})
        self.assertEqual([line[:3] for line in lines if "#warn]" in line], ["<4>"])

    def test_sighup_reopens_the_log_and_sigusr1_rotates_it(self) -> None:
        self.configure("log:\n  file: own.log")
        log = self.directory / "own.log"
        with self.running() as process:
            wait("the node serves", self.serves)
            log.rename(self.directory / "old.log")
            process.send_signal(signal.SIGHUP)
            wait("there is a new log", log.exists)
            process.send_signal(signal.SIGUSR1)
            wait("the new one was rotated", (self.directory / "own.log.1").exists)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("SIGHUP: logging to", (self.directory / "own.log.1").read_text())
        self.assertIn("node 1 has stopped", log.read_text())
        self.assertEqual(self.printed(), "")

    def test_reload_applies_reloadable_settings_lists_the_rest_and_ignores_an_invalid_file(self) -> None:
        with self.running() as process:
            wait("the node serves", self.serves)
            text = self.config.read_text()
            self.configure("log: {level: warn}\nleases: {hold_max: 2m}\nhooks: [{event: '*', command: ['true']}]")
            reported = self.api.send("POST", "/v1/reload").to_json()
            self.assertEqual(reported, {"changed": ["hooks", "log.level"], "waiting": ["leases"]})
            self.assertEqual(self.api.get("/v1/status").objects("hooks")[0]["program"], "true")
            self.configure("nonsense: 1")
            failed = self.assertRaises(CommandError, self.api.send, "POST", "/v1/reload")
            self.assertEqual(failed.kind, "aborted")
            self.assertIn("nonsense", failed.message)
            self.assertEqual(len(self.api.get("/v1/status").objects("hooks")), 1)
            self.assertNotIn("reloaded the configuration", self.printed())  # that line is below the warn level
            self.config.write_text(text)
            process.send_signal(signal.SIGHUP)
            wait(
                "the signal is logged",
                lambda: "changed: hooks, log.level; needs a restart: nothing" in self.printed(),
            )

    def test_sighup_reloads_the_certificate_and_ignores_an_invalid_one(self) -> None:
        cluster_id, now = load(self.config).cluster_id, datetime.datetime.now(datetime.UTC)
        there, node = CertDirectory(self.directory), NodeIdentity(cluster_id, 1)
        there.create_ca("test", cluster_id, now)
        there.add_node(node, now, [])
        self.configure("security: {ca: ca.pem, cert: node1.pem, key: node1-key.pem}")
        with self.running() as process:
            wait("the node serves", self.serves)
            before = self.valid_until()
            end = there.renew("node1", now, datetime.timedelta(days=90)).not_valid_after_utc.isoformat()
            self.assertNotEqual(before, end)
            process.send_signal(signal.SIGHUP)
            wait("the new certificate is in use", lambda: self.valid_until() == end)
            there.files("node1").certificate.write_text("")
            process.send_signal(signal.SIGHUP)
            wait("the error is logged", lambda: "keeping the previous configuration: " in self.printed())
            self.assertEqual(self.valid_until(), end)

    def valid_until(self) -> str:
        document: Any = self.api.get("/v1/status").to_json()["security"]
        return document["valid_until"]

    def test_sighup_and_sigusr1_without_a_log_file_keep_the_node_running(self) -> None:
        with self.running() as process:
            wait("the node serves", self.serves)
            process.send_signal(signal.SIGUSR1)
            wait("the signal is logged", lambda: "no log file to rotate" in self.printed())
            process.send_signal(signal.SIGHUP)
            wait("the signal is logged", lambda: "no log file to reopen" in self.printed())
            self.assertTrue(self.serves())

    def test_node_shuts_down_cleanly_when_its_terminal_closes(self) -> None:
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        process, terminal = pty.fork()
        if process == 0:
            os.execve(sys.executable, self.command("-n"), environment)
        wait("the node serves", self.serves)
        os.close(terminal)
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), 0)

    def test_warn_level_hides_info_lines(self) -> None:
        self.configure("log:\n  level: warn")
        with self.running() as process:
            wait("the node serves", self.serves)
            process.terminate()
            process.wait(TIMEOUT_S)
        self.assertNotIn("#info", self.printed())

    def test_logfile_option_overrides_the_configuration(self) -> None:
        self.configure("log:\n  file: own.log")
        with self.running("--logfile", str(self.log)):
            wait("the node logs", lambda: self.serves() and "#info" in self.log.read_text())
        self.assertFalse((self.directory / "own.log").exists())

    def test_unwritable_log_file_exits_with_status_one(self) -> None:
        self.configure("log:\n  file: node1/none/own.log")
        with self.running() as process:
            self.assertEqual(process.wait(TIMEOUT_S), 1)
        self.assertRegex(self.printed(), r"^vbcast: cannot write the log to .*/own\.log: No such file or directory$")

    def fill_disk(self, process: subprocess.Popen[bytes]) -> Path:
        """Fill the node's disk until it waits for free space. Return the file that takes up the space."""
        filler = self.directory / "node1" / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while file.write(bytes(1 << 16)):
                pass
        while "waiting for free space: this node restarts" not in self.printed():
            self.assertIsNone(process.poll())
            with contextlib.suppress(CommandError):
                self.api.send("PUT", "/v1/kv/filler", body=os.urandom(1 << 18), wait_s=1.0)
        return filler

    def small_disk(self) -> None:
        """Mount a 32 MiB file system on the node's data directory."""
        directory = self.directory / "node1"
        mount = ["mount", "-t", "tmpfs", "-o", "size=32m,mode=700", "tmpfs", str(directory)]
        if subprocess.run(mount, capture_output=True, check=False).returncode != 0:
            raise unittest.SkipTest("a small file system cannot be mounted here")
        self.addCleanup(subprocess.run, ["umount", "-l", str(directory)], check=True)
        (directory / "bootstrap-permit").touch()  # the mount hides the one that was there

    def test_node_restarts_with_its_data_once_a_full_disk_has_free_space(self) -> None:
        self.small_disk()
        with self.running() as process:
            wait("the node serves", self.serves)
            self.api.send("PUT", "/v1/kv/kept", body=b"value")
            filler = self.fill_disk(process)
            self.assertRegex(
                self.printed(), "stopping node 1: .*/segments/.*: No space left on device; free space on that disk"
            )
            self.assertFalse(self.serves())
            filler.unlink()
            wait("the node serves again", self.serves)
            self.assertEqual(self.api.get("/v1/kv/kept").content, b"value")
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)

    def test_sigterm_while_the_disk_is_full_exits_with_status_zero(self) -> None:
        self.small_disk()
        with self.running() as process:
            wait("the node serves", self.serves)
            self.fill_disk(process)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)

    def test_systemd_is_notified_of_readiness_liveness_pauses_and_shutdown(self) -> None:
        # Socket paths have a short length limit.
        address = f"@txvbcast-{os.getpid()}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.bind(f"\0{address[1:]}")
            systemd.settimeout(TIMEOUT_S)
            with self.running(NOTIFY_SOCKET=address, WATCHDOG_USEC="200000") as process:
                received = []
                while "READY=1" not in received or received[-2:] != ["WATCHDOG=1"] * 2:
                    received.append(systemd.recv(100).decode())
                wait("the node is normal", self.serves)
                body = {"kind": "freeze", "expected_ms": 100_000, "wait_ms": 1000}

                def next_limit() -> str:
                    while not received[-1].startswith("WATCHDOG_USEC="):
                        received.append(systemd.recv(100).decode())
                    return received.pop()

                begun = self.api.send("POST", "/v1/inactive", body=body, wait_s=1.0).to_json()
                self.assertEqual(next_limit(), "WATCHDOG_USEC=150600000")  # 0.2 s + 100 s x 1.5 + 0.4 s
                self.api.send("PATCH", f"/v1/inactive/{begun['change_id']}", body={"expected_ms": 300_000})
                self.assertEqual(next_limit(), "WATCHDOG_USEC=450600000")
                process.terminate()
                while received[-1] != "STOPPING=1":
                    received.append(systemd.recv(100).decode())
                self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertEqual(set(received), {"READY=1", "WATCHDOG=1", "STOPPING=1"})


class SupervisorTests(unittest.TestCase):
    """The sd_notify(3) client, without a node process."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.path = f"/tmp/txvbcast-{os.getpid()}.notify"  # socket paths have a short length limit
        self.systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(self.systemd.close)
        self.systemd.bind(self.path)
        self.addCleanup(os.unlink, self.path)
        self.systemd.setblocking(False)

    def supervisor(self, **environment: str) -> Supervisor:
        return Supervisor(self.clock, {"NOTIFY_SOCKET": self.path, **environment})

    def received(self) -> list[bytes]:
        words = []
        with contextlib.suppress(BlockingIOError):
            while True:
                words.append(self.systemd.recv(100))
        return words

    def test_watchdog_is_fed_only_by_the_reactors_timer(self) -> None:
        self.supervisor(WATCHDOG_USEC="10000000", WATCHDOG_PID=str(os.getpid())).feed()
        self.assertEqual(self.received(), [b"WATCHDOG=1"])
        self.clock.advance(4.9)
        self.assertEqual(self.received(), [])
        self.clock.advance(0.1)
        self.assertEqual(self.received(), [b"WATCHDOG=1"])

    def test_long_watchdog_timeout_is_fed_often_so_that_a_pause_can_use_nearly_all_of_it(self) -> None:
        self.supervisor(WATCHDOG_USEC="900000000").feed()
        self.clock.pump([30, 30])
        self.assertEqual(self.received(), [b"WATCHDOG=1"] * 3)

    def test_watchdog_is_triggered_only_once_the_event_loop_misses_every_check(self) -> None:
        served_checks, sleeps, pending = 3 * HANG_CHECKS, [], []

        def sleep(seconds: float) -> None:
            sleeps.append(seconds)
            if len(sleeps) <= served_checks and len(sleeps) % HANG_CHECKS == 0:  # just in time
                pending.pop()()

        self.clock.callFromThread = pending.append
        self.systemd.settimeout(TIMEOUT_S)
        with mock.patch("txvbcast.daemon.systemd.time", mock.Mock(sleep=sleep)):
            self.supervisor(WATCHDOG_USEC="900000000", VBCAST_HANG_SECONDS="60").feed()
            self.assertEqual([self.systemd.recv(100) for _ in range(2)], [b"WATCHDOG=1", b"WATCHDOG=trigger"])
        self.assertEqual(sum(sleeps[served_checks:]), 60)

    def test_expected_pause_extends_the_watchdog_timeout(self) -> None:
        supervisor = self.supervisor(WATCHDOG_USEC="10000000")
        supervisor.expect_pause(5.0)
        self.assertEqual(self.received(), [])
        supervisor.feed()
        supervisor.expect_pause(5.0)
        supervisor.expect_pause(0.0)
        self.assertEqual(self.received(), [b"WATCHDOG=1", b"WATCHDOG_USEC=15000000", b"WATCHDOG_USEC=10000000"])

    def test_absence_that_another_node_announced_extends_the_timeout_until_this_node_is_normal(self) -> None:
        (config,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 8400, "test", insecure=True)
        with mock.patch.dict(os.environ, NOTIFY_SOCKET=self.path, WATCHDOG_USEC="10000000"):
            process = NodeProcess(load(config), self.clock, None, None, None, Level("info"))
        process._supervisor.feed()
        process.observe({"kind": "node_inactive", "node_id": 1, "expected_ms": 100_000})
        process.observe({"kind": "node_normal", "node_id": 2})
        self.assertEqual(self.received(), [b"WATCHDOG=1", b"WATCHDOG_USEC=160400000"])
        process.observe({"kind": "node_normal", "node_id": 1})
        self.assertEqual(self.received(), [b"WATCHDOG_USEC=10000000"])

    def test_watchdog_is_not_fed_when_unset_invalid_or_for_another_process(self) -> None:
        for environment in ({}, {"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": "1"}, {"WATCHDOG_USEC": "soon"}):
            self.supervisor(**environment).feed()
        self.assertEqual((self.received(), self.clock.getDelayedCalls()), ([], []))

    def test_nothing_is_scheduled_without_systemd(self) -> None:
        supervisor = Supervisor(self.clock, {"WATCHDOG_USEC": "10000000"})
        supervisor.feed()
        supervisor.notify("READY=1")
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_notification_is_retried_when_the_socket_is_full(self) -> None:
        supervisor = self.supervisor()
        with mock.patch("socket.socket.sendto", side_effect=BlockingIOError):
            supervisor.notify("READY=1")
        self.assertEqual(self.received(), [])
        self.clock.advance(1)
        self.assertEqual(self.received(), [b"READY=1"])

    def test_notification_is_not_retried_when_the_socket_is_gone(self) -> None:
        supervisor = Supervisor(self.clock, {"NOTIFY_SOCKET": f"{self.path}.none"})
        supervisor.notify("READY=1")
        self.assertEqual(self.clock.getDelayedCalls(), [])
