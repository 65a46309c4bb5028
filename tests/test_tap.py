"""Tests of the ``twistd vbcast`` plugin: its options, its clock, and how it reports startup failures."""

import os
import re
import shutil
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.utils import getProcessOutputAndValue
from twisted.python import usage
from twisted.trial import unittest

from tests import ROOT
from tests.tiers import extended
from txvbcast import monotonic
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.monotonic import use_monotonic_time
from txvbcast.tap import Options

TWISTD = "from twisted.scripts.twistd import run; run()"

#: Python code that makes every lookup of a member hang, and sends SIGTERM during the first one.
SILENT_DNS = """
import os, signal, socket, threading
signal.alarm(55)
def getaddrinfo(host, *args, real=socket.getaddrinfo, **kwargs):
    if str(host).endswith(".invalid"):
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()
    return real(host, *args, **kwargs)
socket.getaddrinfo = getaddrinfo
"""
#: Python code that removes the parameters of BLAKE2b, as FIPS mode is reported to do.
FIPS = "import hashlib; hashlib.blake2b = lambda data: None\n"
#: Python code that fails as cffi does without writable and executable memory. Not every kernel can forbid that.
NO_CALLBACKS = """
from OpenSSL import SSL
def set_verify(*args): raise MemoryError("Cannot allocate write+execute memory for ffi.callback()")
SSL.Context.set_verify = set_verify
"""


@extended
class TwistdTests(unittest.TestCase):
    """Real twistd processes, each of which exits by itself."""

    timeout = 60

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()) / "my cluster"
        base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (self.config,) = write_cluster(self.directory, 1, ["127.0.0.1"], base_port, "test", insecure=True)

    async def twistd(self, *words: str, prelude: str = "") -> tuple[str, str, int]:
        """Run twistd in the cluster's directory, and return its stdout, stderr and exit status."""
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        stdout, stderr, status = await getProcessOutputAndValue(
            sys.executable, ["-c", prelude + TWISTD, *words], environment, str(self.directory)
        )
        return stdout.decode(), stderr.decode(), status

    async def test_missing_config_option_is_a_usage_error(self) -> None:
        stdout, _, status = await self.twistd("-n", "vbcast")
        self.assertIn("--config is missing: specify this node's YAML file", stdout.splitlines()[-1])
        self.assertEqual(status, 1)

    async def test_positional_argument_is_a_usage_error(self) -> None:
        stdout, _, status = await self.twistd("-n", "vbcast", "node1.yaml")
        self.assertIn(
            "unexpected argument 'node1.yaml': specify the configuration with --config", stdout.splitlines()[-1]
        )
        self.assertEqual(status, 1)

    async def test_invalid_config_is_reported_in_one_line(self) -> None:
        self.config.write_text(self.config.read_text().replace("insecure: true", "insecure: 5"))
        stdout, stderr, status = await self.twistd("-n", "vbcast", "--config", "node1.yaml")
        (line,) = stderr.splitlines()
        self.assertRegex(line, r"^vbcast: node1\.yaml:\d+: insecure: expected true or false, got the number '5'$")
        self.assertEqual((stdout, status), ("", 1))

    async def test_data_dir_that_is_a_file_exits_without_a_traceback_or_pid_file(self) -> None:
        shutil.rmtree(self.directory / "node1")
        (self.directory / "node1").write_text("")
        stdout, _, status = await self.twistd("-n", "--pidfile", "x.pid", "vbcast", "--config", "node1.yaml")
        self.assertIn("vbcast: data_dir", stdout.splitlines()[-1])
        self.assertNotIn("Traceback", stdout)
        self.assertEqual(status, 1)
        self.assertFalse((self.directory / "x.pid").exists())

    async def test_port_in_use_is_reported_with_a_remedy(self) -> None:
        taken: Any = reactor.listenTCP(0, Factory(), interface="127.0.0.1")
        self.addCleanup(taken.stopListening)
        address = f"127.0.0.1:{taken.getHost().port}"
        text = self.config.read_text()
        for key in ("client", "http"):
            line = next(line for line in text.splitlines() if f"{key}: " in line)
            self.config.write_text(text.replace(line, f"  {key}: {address}"))
            stdout, _, status = await self.twistd("-n", "vbcast", "--config", "node1.yaml")
            self.assertIn(f"listen.{key}: cannot listen at {address}", stdout)
            self.assertIn("stop the process that is using it (is this node already running?), or choose", stdout)
            self.assertNotIn("Traceback", stdout)
            self.assertEqual(status, 1)

    def write_other(self, hosts: list[str], insecure: bool) -> str:
        """Write another cluster, and return the configuration file of its first node."""
        base_port, claim = claim_base_port(len(hosts))
        self.addCleanup(claim.close)
        paths = write_cluster(self.directory / "other", len(hosts), hosts, base_port, "test", insecure=insecure)
        return str(paths[0].absolute())

    async def test_process_exits_while_a_name_lookup_hangs(self) -> None:
        config = self.write_other(["127.0.0.1", "two.invalid"], insecure=True)
        stdout, _, status = await self.twistd("-n", "vbcast", "--config", config, prelude=SILENT_DNS)
        self.assertIn("node 1 has stopped", stdout)
        self.assertEqual(status, 0)

    async def test_unmet_host_requirement_is_named_in_one_line(self) -> None:
        config = self.write_other(["127.0.0.1"], insecure=False)
        for prelude, name in ((NO_CALLBACKS, "MemoryDenyWriteExecute"), (FIPS, "FIPS mode")):
            stdout, stderr, status = await self.twistd("-n", "vbcast", "--config", config, prelude=prelude)
            self.assertNotIn("Traceback", stdout + stderr)
            self.assertEqual((stdout.count(name), status), (1, 1))

    async def test_startup_objects_are_excluded_from_garbage_collection(self) -> None:
        program = (
            "import atexit, gc, sys; from twisted.internet import reactor; reactor.callWhenRunning(reactor.stop); "
            "say = lambda: print('looked at:', len(gc.get_objects()), 'set aside:', gc.get_freeze_count(), "
            f"file=sys.__stdout__); atexit.register(say); {TWISTD}"
        )
        words = ["-c", program, "-n", "vbcast", "--config", "node1.yaml"]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        stdout, stderr, _ = await getProcessOutputAndValue(sys.executable, words, environment, str(self.directory))
        found = re.search(rb"looked at: (\d+) set aside: (\d+)", stdout)
        assert found is not None, stdout + stderr
        self.assertGreater(int(found[2]), 10 * int(found[1]))

    async def test_daemon_that_cannot_start_reports_to_stderr_and_leaves_no_pid_file(self) -> None:
        shutil.rmtree(self.directory / "node1")
        (self.directory / "node1").write_text("")
        _, stderr, status = await self.twistd("vbcast", "--config", "node1.yaml")
        self.assertRegex(stderr, r"(?s)vbcast: .*node1.*the node did not start, for the reason above")
        self.assertEqual(status, 1)
        names = sorted(path.name for path in self.directory.iterdir())
        self.assertEqual(names, ["node1", "node1.log", "node1.yaml"])


class OptionsTests(unittest.TestCase):
    """The defaults that the plugin gives to twistd's own options."""

    def parsed(self, **twistd: Any) -> dict[str, Any]:
        options = Options()
        options.parent = {
            "nodaemon": 0,
            "debug": False,
            "pidfile": "twistd.pid",
            "logfile": None,
            "syslog": 0,
            **twistd,
        }
        options.parseOptions(["--config", "/etc/node1.yaml"])
        return {name: options.parent[name] for name in ("pidfile", "logfile")}

    def test_daemon_files_are_next_to_the_configuration(self) -> None:
        self.assertEqual(self.parsed(), {"pidfile": "/etc/node1.pid", "logfile": "/etc/node1.log"})

    def test_foreground_process_has_no_pid_file_or_log_file(self) -> None:
        self.assertEqual(self.parsed(nodaemon=1), {"pidfile": "", "logfile": None})
        self.assertEqual(self.parsed(debug=True), {"pidfile": "", "logfile": None})

    def test_explicit_options_are_kept(self) -> None:
        self.assertEqual(self.parsed(pidfile="a", logfile="b"), {"pidfile": "a", "logfile": "b"})
        self.assertEqual(self.parsed(syslog=1)["logfile"], None)

    def test_chroot_raises_usage_error(self) -> None:
        self.assertIn("--chroot is not supported", str(self.assertRaises(usage.UsageError, self.parsed, chroot="/srv")))

    def test_options_of_twist_are_unchanged(self) -> None:
        options = Options()
        options.parent = {"reactor": None}
        options.parseOptions(["-c", "node1.yaml"])
        self.assertEqual(options.parent, {"reactor": None})

    def test_missing_config_raises_usage_error(self) -> None:
        error = self.assertRaises(usage.UsageError, Options().parseOptions, [])
        self.assertIn("--config is missing", str(error))


class MonotonicTests(unittest.TestCase):
    def test_time_starts_near_the_epoch_time(self) -> None:
        clock = Clock()
        use_monotonic_time(clock)
        self.assertApproximates(clock.seconds(), time.time(), 60)

    def test_timers_follow_the_monotonic_clock_and_ignore_steps_of_the_wall_clock(self) -> None:
        now = SimpleNamespace(wall_s=1_800_000_000.0, monotonic_s=50.0)
        self.patch(monotonic, "time", SimpleNamespace(time=lambda: now.wall_s, monotonic=lambda: now.monotonic_s))
        clock = Clock()
        use_monotonic_time(clock)
        now.wall_s -= 3600
        now.monotonic_s += 2
        self.assertEqual(clock.callLater(5.0, Deferred).getTime(), 1_800_000_007.0)

    def test_second_call_does_nothing(self) -> None:
        clock = Clock()
        use_monotonic_time(clock)
        seconds = clock.seconds
        clock.callLater(5.0, Deferred)
        use_monotonic_time(clock)
        self.assertIs(clock.seconds, seconds)

    def test_call_after_the_first_timer_raises_runtime_error(self) -> None:
        clock = Clock()
        clock.callLater(5.0, Deferred)
        self.assertRaises(RuntimeError, use_monotonic_time, clock)
        self.assertEqual(clock.seconds(), 0.0)
