"""The machine capabilities that tests of real clusters need."""

from unittest import mock

from twisted.trial import unittest

from tests.blackbox import machine, nemesis
from tests.blackbox.machine import lack
from tests.tiers import extended


@extended
class MachineTests(unittest.TestCase):
    """Sessions omit the faults that a machine cannot inject, so these tests report each of those as a skip."""

    def check(self, capability: str) -> None:
        why = lack(capability)
        if why:
            raise unittest.SkipTest(f"{capability}: {why}")

    def test_supports_namespaces(self) -> None:
        self.check("namespaces")

    def test_supports_packet_filter(self) -> None:
        self.check("packet filter")

    def test_supports_slow_links(self) -> None:
        self.check("slow links")

    def test_supports_small_disk(self) -> None:
        self.check("small disk")

    def test_supports_tracing(self) -> None:
        self.check("tracing")

    def test_supports_stepped_clock(self) -> None:
        self.check("stepped clock")

    def test_supports_own_monotonic_clock(self) -> None:
        self.check("own monotonic clock")

    def test_every_capability_has_a_test_and_every_requirement_has_a_trial(self) -> None:
        tests = {
            name.removeprefix("test_supports_").replace("_", " ") for name in dir(self) if name.startswith("test_")
        }
        self.assertEqual(set(machine.CAPABILITIES) - tests, set())
        self.assertEqual({need for kind in nemesis.KINDS for need in kind.needs} - set(machine.CAPABILITIES), set())


class MissingCapabilityTests(unittest.TestCase):
    def setUp(self) -> None:
        self.addCleanup(lack.cache_clear)
        self.addCleanup(machine.faketime_library.cache_clear)
        lack.cache_clear()
        machine.faketime_library.cache_clear()

    def test_missing_program_is_named(self) -> None:
        with mock.patch.dict("os.environ", {"PATH": "/nowhere"}):
            self.assertEqual(lack("namespaces"), "unshare is not installed")
            self.assertEqual(lack("packet filter"), "nft is not installed")
            self.assertEqual(lack("tracing"), "strace is not installed")

    def test_missing_library_is_named(self) -> None:
        with mock.patch.object(machine, "_LIBRARIES", ("/nowhere",)):
            self.assertEqual(lack("stepped clock"), "libfaketime is not installed")

    def test_failed_command_reports_its_last_line(self) -> None:
        self.assertEqual(machine.failure(("sh", "-c", "echo first; echo no >&2; exit 3")), "sh exited with code 3: no")
        self.assertEqual(machine.failure(("sh", "-c", "exit 3")), "sh exited with code 3: no output")

    def test_hanging_command_times_out(self) -> None:
        with mock.patch.object(machine, "TRIAL_S", 0.1):
            self.assertEqual(machine.failure(("sleep", "60")), "sleep did not exit within 0 s")

    def test_faults_that_need_a_missing_capability_are_unavailable(self) -> None:
        with mock.patch.object(machine, "lack", lambda need: "no" if need == "packet filter" else ""):
            names = {kind.__name__ for kind in nemesis.available()}
        self.assertIn("Kill", names)
        self.assertNotIn("Split", names)
