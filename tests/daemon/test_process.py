"""A node's process as its operator and its supervisor see it: signals, exit status, log, systemd."""

from __future__ import annotations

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
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import Api
from txvbcast.cli.init_files import write_cluster
from txvbcast.cli.local_cluster import claim_base_port
from txvbcast.config import EVENT_KINDS
from txvbcast.config.file import load
from txvbcast.daemon.systemd import Supervisor
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity

#: How long anything may take before a test gives up.
TIMEOUT_S = 60.0

#: Runs a daemon, adopts it when twistd has let go of it, has it do what stdin says, and prints its exit status.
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
        """A node in the foreground, which writes what it prints into a file."""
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
            return self.api.get("/v1/status").to_json()["master"] == 1
        except CommandError:
            return False

    def test_stopped_in_the_foreground(self) -> None:
        with self.running() as process:
            wait("it serves", self.serves)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("node 1 has stopped", self.printed())

    @extended
    def test_stopped_with_hooks(self) -> None:
        """They are run for every event up to the last, and leave nothing behind."""
        told, endless = self.directory / "told", self.directory / "endless"
        self.configure(
            "hooks:\n"
            f"  - {{event: '*', command: [sh, -c, 'echo \"$VBCAST_EVENT\" >>\"{told}\"']}}\n"
            f"  - {{event: mastership, command: [sh, -c, 'echo $$ >\"{endless}\"; sleep 1000; exit']}}\n"
        )
        with self.running() as process:
            wait("it serves", self.serves)
            wait("a command runs", lambda: endless.exists() and endless.read_text())
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertRaises(ProcessLookupError, os.killpg, int(endless.read_text()), 0)
        logged = re.findall(rf"(?m)^\S+ \[[^]]*\] ({'|'.join(EVENT_KINDS)})\b", self.printed())
        self.assertEqual(told.read_text().split(), logged)

    def test_stopped_while_it_starts(self) -> None:
        with self.running() as process:
            wait("it has begun", lambda: "starts: incarnation" in self.printed())
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("node 1 has stopped", self.printed())

    def test_stopped_daemon(self) -> None:
        words = [sys.executable, "-c", ADOPTER, str(self.directory / "node1.pid"), *self.command()]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        adopted = subprocess.run(words, input="", capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
        self.assertEqual((adopted.stdout.split(), adopted.stderr), (["0", "0"], ""))
        self.assertFalse((self.directory / "node1.pid").exists())

    def test_daemon_after_a_crash(self) -> None:
        """Its process id is another program's by now, or was not written; while the node runs, it is not started."""
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        pid_file = self.directory / "node1.pid"
        for left in (str(os.getpid()), ""):
            pid_file.write_text(left)
            subprocess.run(self.command(), check=True, env=environment, timeout=TIMEOUT_S)
            process = int(pid_file.read_text())
            again = subprocess.run(self.command(), capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
            os.kill(process, signal.SIGTERM)
            wait("it has ended", lambda: not pid_file.exists())
            self.assertEqual((again.returncode, f"running, PID {process}" in again.stderr), (1, True))

    def test_daemon_without_its_port(self) -> None:
        """The terminal hears the reason, though the port is only asked for when the daemon has left it."""
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", self.base_port + 12))
            taken.listen()
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            ended = subprocess.run(self.command(), capture_output=True, text=True, env=environment, timeout=TIMEOUT_S)
        self.assertEqual(ended.returncode, 1)
        self.assertRegex(
            ended.stderr, r"listen\.http: cannot listen at 127\.0\.0\.1:\d+: .*; stop the program that has"
        )
        self.assertFalse((self.directory / "node1.pid").exists())
        self.assertIn("listen.http: cannot listen at", self.log.read_text())

    def lines(self) -> list[dict[str, Any]]:
        """What was printed, if it is JSON."""
        return [json.loads(line) for line in self.printed().splitlines()]

    def test_levels_while_it_runs(self) -> None:
        """A flight can be followed from a reload on, and to another one."""
        before = self.config.read_text()

        def flights() -> set[str]:
            self.api.send("PUT", "/v1/kv/a", body={})
            return {line["message"].split()[2] for line in self.lines() if line["logger"] == "txvbcast.core"}

        self.configure("log: {format: json, to: stderr}")
        with self.running() as process:
            wait("it serves", self.serves)
            self.assertEqual(flights(), set())
            self.config.write_text(f"{before}log: {{format: json, to: stderr, levels: {{core: debug}}}}\n")
            process.send_signal(signal.SIGHUP)
            wait("each step is told", lambda: flights() == {"is", "at"})
            names = Counter(line["flight"] for line in self.lines() if "flight" in line)
            self.assertEqual(set(names.values()), {2}, names)
            self.config.write_text(before)
            process.send_signal(signal.SIGHUP)
            wait("it was read again", lambda: "log.levels; at the next start: log.format, log.to" in self.printed())
            count = len(self.lines())
            flights()
            self.assertEqual(len(self.lines()), count)

    def test_journal(self) -> None:
        """Each line has its priority where systemd reads it."""
        (self.directory / "printed").touch()
        found = (self.directory / "printed").stat()
        self.configure("limits: {clients: 100000}")  # more than there may be, of which the log warns
        with self.running(JOURNAL_STREAM=f"{found.st_dev}:{found.st_ino}"):
            wait("it serves", self.serves)
        lines = self.printed().splitlines()
        self.assertEqual({line[:3] for line in lines}, {"<4>", "<6>"})
        self.assertEqual([line[:3] for line in lines if "#warn]" in line], ["<4>"])

    def test_hang_up(self) -> None:
        """Whoever has moved the log says so by SIGHUP, and finds a new one."""
        self.configure("log:\n  file: own.log")
        log = self.directory / "own.log"
        with self.running() as process:
            wait("it serves", self.serves)
            log.rename(self.directory / "old.log")
            process.send_signal(signal.SIGHUP)
            wait("there is a new log", log.exists)
            process.send_signal(signal.SIGUSR1)
            wait("the new one was rotated", (self.directory / "own.log.1").exists)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertIn("SIGHUP: the log goes on in", (self.directory / "own.log.1").read_text())
        self.assertIn("node 1 has stopped", log.read_text())
        self.assertEqual(self.printed(), "")

    def test_reloaded(self) -> None:
        """What can change does, the rest is named, and a mistake changes nothing."""
        with self.running() as process:
            wait("it serves", self.serves)
            text = self.config.read_text()
            self.configure("log: {level: warn}\nleases: {hold_max: 2m}\nhooks: [{event: '*', command: ['true']}]")
            told = self.api.send("POST", "/v1/reload").to_json()
            self.assertEqual(told, {"changed": ["hooks", "log.level"], "waiting": ["leases"]})
            self.assertEqual(self.api.get("/v1/status").objects("hooks")[0]["program"], "true")
            self.configure("nonsense: 1")
            failed = self.assertRaises(CommandError, self.api.send, "POST", "/v1/reload")
            self.assertEqual(failed.kind, "aborted")
            self.assertIn("nonsense", failed.message)
            self.assertEqual(len(self.api.get("/v1/status").objects("hooks")), 1)
            self.assertNotIn("was read again", self.printed())  # which is no warning
            self.config.write_text(text)
            process.send_signal(signal.SIGHUP)
            wait("it says so", lambda: "changed: hooks, log.level; at the next start: nothing" in self.printed())

    def test_hang_up_with_a_certificate(self) -> None:
        """It is read again; one that cannot be used changes nothing."""
        cluster_id, now = load(self.config).cluster_id, datetime.datetime.now(datetime.UTC)
        there, node = CertDirectory(self.directory), NodeIdentity(cluster_id, 1)
        there.found("test", cluster_id, now)
        there.add_node(node, now, [])
        self.configure("security: {ca: ca.pem, cert: node1.pem, key: node1-key.pem}")
        with self.running() as process:
            wait("it serves", self.serves)
            end = there.renew("node1", now, datetime.timedelta(days=90)).not_valid_after_utc.isoformat()
            self.assertNotEqual(self.valid_until(), end)
            process.send_signal(signal.SIGHUP)
            wait("it has the new one", lambda: self.valid_until() == end)
            there.files("node1").certificate.write_text("")
            process.send_signal(signal.SIGHUP)
            wait("it says what is wrong", lambda: "the configuration from before stays: " in self.printed())
            self.assertEqual(self.valid_until(), end)

    def valid_until(self) -> str:
        document: Any = self.api.get("/v1/status").to_json()["security"]
        return document["valid_until"]

    def test_hang_up_without_a_file(self) -> None:
        with self.running() as process:
            wait("it serves", self.serves)
            process.send_signal(signal.SIGHUP)
            wait("it says so", lambda: "there is no log file to open anew" in self.printed())
            self.assertTrue(self.serves())

    def test_end_of_the_terminal(self) -> None:
        """A node that logs to a terminal ends with it, in order."""
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        process, terminal = pty.fork()
        if process == 0:
            os.execve(sys.executable, self.command("-n"), environment)
        wait("it serves", self.serves)
        os.close(terminal)
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), 0)

    def test_level(self) -> None:
        self.configure("log:\n  level: warn")
        with self.running() as process:
            wait("it serves", self.serves)
            process.terminate()
            process.wait(TIMEOUT_S)
        self.assertNotIn("#info", self.printed())

    def test_the_command_line_names_the_log(self) -> None:
        self.configure("log:\n  file: own.log")
        with self.running("--logfile", str(self.log)):
            wait("it serves", self.serves)
        self.assertIn("#info", self.log.read_text())
        self.assertFalse((self.directory / "own.log").exists())

    def test_log_that_cannot_be_written(self) -> None:
        self.configure("log:\n  file: node1/none/own.log")
        with self.running() as process:
            self.assertEqual(process.wait(TIMEOUT_S), 1)
        self.assertRegex(
            self.printed(), r"^vbcast: the log cannot be written to .*/own\.log: No such file or directory$"
        )

    def fill_disk(self, process: subprocess.Popen[bytes]) -> Path:
        """Let the node of ``process`` find no more room on its disk; what takes that is in the file that this gives."""
        filler = self.directory / "node1" / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while file.write(bytes(1 << 16)):
                pass
        while "goes on by itself when there is room" not in self.printed():
            self.assertIsNone(process.poll())
            with contextlib.suppress(CommandError):
                self.api.send("PUT", "/v1/kv/filler", body=os.urandom(1 << 18), wait_s=1.0)
        return filler

    def small_disk(self) -> None:
        """Give the node one of 32 MiB."""
        directory = self.directory / "node1"
        mount = ["mount", "-t", "tmpfs", "-o", "size=32m,mode=700", "tmpfs", str(directory)]
        if subprocess.run(mount, capture_output=True, check=False).returncode != 0:
            raise unittest.SkipTest("a small file system cannot be mounted here")
        self.addCleanup(subprocess.run, ["umount", "-l", str(directory)], check=True)
        (directory / "bootstrap-permit").touch()  # the mount hides the one that was there

    @extended
    def test_full_disk(self) -> None:
        """The process stays, and goes on with what it had as soon as there is room."""
        self.small_disk()
        with self.running() as process:
            wait("it serves", self.serves)
            self.api.send("PUT", "/v1/kv/kept", body=b"value")
            filler = self.fill_disk(process)
            self.assertRegex(self.printed(), "node 1 stops: .*/segments/.*: No space left on device; make room")
            self.assertFalse(self.serves())
            filler.unlink()
            wait("it serves again", self.serves)
            self.assertEqual(self.api.get("/v1/kv/kept").content, b"value")
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)

    @extended
    def test_stopped_while_the_disk_is_full(self) -> None:
        self.small_disk()
        with self.running() as process:
            wait("it serves", self.serves)
            self.fill_disk(process)
            process.terminate()
            self.assertEqual(process.wait(TIMEOUT_S), 0)

    def test_systemd(self) -> None:
        """It hears that the node serves, that it lives, and that it stops."""
        # a socket's path is short
        address = f"@txvbcast-{os.getpid()}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.bind(f"\0{address[1:]}")
            systemd.settimeout(TIMEOUT_S)
            with self.running(NOTIFY_SOCKET=address, WATCHDOG_USEC="200000") as process:
                heard = []
                while "READY=1" not in heard or heard[-2:] != ["WATCHDOG=1"] * 2:
                    heard.append(systemd.recv(100).decode())
                wait("it is normal", self.serves)
                body = {"kind": "freeze", "expected_ms": 4000, "wait_ms": 1000}
                self.api.send("POST", "/v1/inactive", body=body, wait_s=1.0)
                while not heard[-1].startswith("WATCHDOG_USEC="):
                    heard.append(systemd.recv(100).decode())
                self.assertEqual(heard.pop(), "WATCHDOG_USEC=6600000")  # 0.2 s + 4 s x 1.5 + 0.4 s
                process.terminate()
                while heard[-1] != "STOPPING=1":
                    heard.append(systemd.recv(100).decode())
                self.assertEqual(process.wait(TIMEOUT_S), 0)
        self.assertEqual(set(heard), {"READY=1", "WATCHDOG=1", "STOPPING=1"})


class SupervisorTests(unittest.TestCase):
    """sd_notify(3), without a process around it."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.path = f"/tmp/txvbcast-{os.getpid()}.notify"  # a socket's path is short
        self.systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(self.systemd.close)
        self.systemd.bind(self.path)
        self.addCleanup(os.unlink, self.path)
        self.systemd.setblocking(False)

    def supervisor(self, **environment: str) -> Supervisor:
        return Supervisor(self.clock, {"NOTIFY_SOCKET": self.path, **environment})

    def heard(self) -> list[bytes]:
        words = []
        with contextlib.suppress(BlockingIOError):
            while True:
                words.append(self.systemd.recv(100))
        return words

    def test_watchdog(self) -> None:
        """It is fed by the reactor alone: while that stands, systemd hears nothing."""
        self.supervisor(WATCHDOG_USEC="10000000", WATCHDOG_PID=str(os.getpid())).feed()
        self.assertEqual(self.heard(), [b"WATCHDOG=1"])
        self.clock.advance(4.9)
        self.assertEqual(self.heard(), [])
        self.clock.advance(0.1)
        self.assertEqual(self.heard(), [b"WATCHDOG=1"])

    def test_pause(self) -> None:
        """systemd does not end a process that is away as announced."""
        supervisor = self.supervisor(WATCHDOG_USEC="10000000")
        supervisor.expect_pause(5.0)
        self.assertEqual(self.heard(), [])
        supervisor.feed()
        supervisor.expect_pause(5.0)
        supervisor.expect_pause(0.0)
        self.assertEqual(self.heard(), [b"WATCHDOG=1", b"WATCHDOG_USEC=15000000", b"WATCHDOG_USEC=10000000"])

    def test_no_watchdog(self) -> None:
        for environment in ({}, {"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": "1"}, {"WATCHDOG_USEC": "soon"}):
            self.supervisor(**environment).feed()
        self.assertEqual((self.heard(), self.clock.getDelayedCalls()), ([], []))

    def test_no_systemd(self) -> None:
        supervisor = Supervisor(self.clock, {"WATCHDOG_USEC": "10000000"})
        supervisor.feed()
        supervisor.tell("READY=1")
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_no_room(self) -> None:
        """What a busy systemd has no room for is said again."""
        supervisor = self.supervisor()
        with mock.patch("socket.socket.sendto", side_effect=BlockingIOError):
            supervisor.tell("READY=1")
        self.assertEqual(self.heard(), [])
        self.clock.advance(1)
        self.assertEqual(self.heard(), [b"READY=1"])

    def test_gone(self) -> None:
        supervisor = Supervisor(self.clock, {"NOTIFY_SOCKET": f"{self.path}.none"})
        supervisor.tell("READY=1")
        self.assertEqual(self.clock.getDelayedCalls(), [])
