"""Tests of the ``vmware`` adapter against a fake ``vmtoolsd``."""

import fcntl
import json
import os
import stat
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.task import deferLater
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters.recording_sink import RecordingSink, adapter_context, step_of
from txvbcast.adapters import vmware
from txvbcast.interfaces import Clearance, IChangeAdapter

TOOLS = Path(__file__).parent / "fake_vmtoolsd.py"

#: Greater than 2**53, like real operation IDs, so a float would corrupt its last digits.
OPERATION = 6279072692702276663

NEW_HOST: dict[str, Any] = {
    "enabled": True,
    "tokens": [],
    "queue": [],
    "acknowledged": [],
    "calls": [],
    "behaviour": {},
}


def started(**changes: object) -> dict[str, object]:
    """Return the event that precedes a migration."""
    return {
        "eventType": "start", "opType": "host-migration", "eventGenTimeInSec": int(time.time()),
        "notificationTimeoutInSec": 120, "destNotificationTimeoutInSec": 120, "notificationTypes": ["sla-miss"],
        "operationId": OPERATION, **changes,
    }  # fmt: skip


def ended(status: str = "success") -> dict[str, object]:
    """Return the event that follows a migration, from a destination host whose clock is behind."""
    return {
        "eventType": "end", "opType": "host-migration", "opStatus": status, "eventGenTimeInSec": 1000,
        "notificationTypes": ["sla-miss"], "operationId": OPERATION,
    }  # fmt: skip


class VmwareCase(unittest.TestCase):
    """A base class that provides an adapter and a fake host."""

    timeout = 60

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.data_dir = self.folder / "data"
        self.data_dir.mkdir()
        self.host_path = self.folder / "host.json"
        self.host_path.write_text(json.dumps(NEW_HOST))
        self.sink = RecordingSink()
        self.estimates_s: dict[str, float] = {}

    def host(self, **changes: object) -> dict[str, Any]:
        """Apply ``changes`` to the fake host's state, and return that state."""
        with self.host_path.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            host: dict[str, Any] = json.load(file)
            if changes:
                host.update(changes)
                file.seek(0)
                file.truncate()
                json.dump(host, file)
        return host

    def until_host(self, condition: Callable[[dict[str, Any]], bool]) -> Deferred[dict[str, Any]]:
        """Return a Deferred that fires with the host's state once it satisfies ``condition``."""
        host = self.host()
        if condition(host):
            return deferLater(reactor, 0, lambda: host)
        return deferLater(reactor, 0.02).addCallback(lambda _: self.until_host(condition))

    def wait_for(self, name: str, times: int = 1) -> Deferred[None]:
        """Return a Deferred that fires one reactor turn after a sink method has been called ``times`` times."""
        return self.sink.until_called(name, times).addCallback(lambda _: deferLater(reactor, 0))

    def calls(self) -> list[str]:
        return [rpc for rpc, _, _ in self.host()["calls"]]

    def start(self, **options: object) -> None:
        """Start an adapter, which is stopped when the test ends."""
        command = [sys.executable, "-S", str(TOOLS), str(self.folder), "--cmd"]
        given = {"command": command, "poll": "50ms", "timeout": "20s", **options}
        context = adapter_context(reactor, self.data_dir, estimates_s=lambda: self.estimates_s)
        self.adapter: Any = vmware.make(given, context)
        verifyObject(IChangeAdapter, self.adapter)
        self.adapter.start(self.sink)
        self.addCleanup(self.adapter.stop)


class MigrationTests(VmwareCase):
    """Handling of migration events."""

    @inlineCallbacks
    def test_migration_is_acknowledged_only_after_clearance(self) -> Any:
        self.start()
        yield self.wait_for("connected")
        self.host(queue=[{"eventType": "timeout-change", "newNotificationTimeoutInSec": 60}, started()])
        yield self.wait_for("begin")
        ((kind, facts, source_id, holdable, extra),) = self.sink.of("begin")
        self.assertEqual((kind, source_id, holdable), ("migrate_out", str(OPERATION), True))
        self.assertEqual(facts, {"operation": "host-migration", "expected_s": 60})
        # 120 s, minus the 2 s margin and the time since the event, whose timestamp is in whole seconds.
        self.assertTrue(100 < extra["hold_s"] <= 118, extra)
        before = len(self.calls())
        yield self.until_host(lambda host: len(host["calls"]) >= before + 3)
        self.assertNotIn("ack-event", self.calls())  # polling continues while the host waits

        self.sink.begun[source_id].callback(Clearance(confirmed=True))
        host = yield self.until_host(lambda host: bool(host["acknowledged"]))
        self.assertEqual(host["acknowledged"], [OPERATION])
        self.host(queue=[ended()])
        yield self.wait_for("end")
        self.assertEqual(self.sink.of("end"), [(source_id, "done")])
        self.assertEqual(self.sink.of("lost"), [])
        self.assertEqual(self.calls().count("register"), 1)
        self.assertEqual(self.calls().count("ack-event"), 1)

    async def test_migration_is_extended_while_the_host_responds(self) -> None:
        self.host(queue=[started()])
        self.start()
        await self.wait_for("begin")
        self.assertEqual([step_of(self.adapter, str(OPERATION), each) for each in (True, False)], [60, None])

    async def test_longer_configured_estimate_is_announced(self) -> None:
        self.estimates_s = {"migrate_out": 300}
        self.host(queue=[started()])
        self.start()
        await self.wait_for("begin")
        self.assertEqual((self.sink.of("begin")[0][1]["expected_s"], step_of(self.adapter, str(OPERATION))), (300, 300))

    async def test_migration_without_an_end_event_ends_at_the_limit(self) -> None:
        self.host(queue=[started()])
        self.start(limit="1ms")
        await self.wait_for("end")
        self.assertEqual(self.sink.of("end"), [(str(OPERATION), "failed")])

    @inlineCallbacks
    def test_failed_migration_ends_as_failed(self) -> Any:
        self.host(queue=[started(), ended("failure")])
        self.start()
        yield self.wait_for("end")
        self.assertEqual(self.sink.of("end"), [(str(OPERATION), "failed")])

    @inlineCallbacks
    def test_hold_time_is_hosts_remaining_timeout_minus_margin(self) -> Any:
        now = int(time.time())
        for number, (changes, least, most) in enumerate(
            (
                ({"eventGenTimeInSec": now - 60}, 40, 58),
                ({"eventGenTimeInSec": now + 3600}, 118, 118),  # the host's clock is unusable
                ({"eventGenTimeInSec": now - 3600}, 118, 118),
                ({"notificationTimeoutInSec": 1}, 0, 0),  # less than the margin
                ({"notificationTimeoutInSec": 0}, 0, 0),  # the host's default
                ({"eventGenTimeInSec": None}, 118, 118),
                ({"eventGenTimeInSec": now - 20, "notificationTimeoutInSec": 110.5}, 0.1, 88.5),
            )
        ):
            sink = self.sink = RecordingSink()
            self.host(queue=[started(operationId=number, **changes)])
            self.start()
            yield self.wait_for("begin")
            ((_, _, _, holdable, extra),) = sink.of("begin")
            self.assertTrue(least <= extra["hold_s"] <= most, f"{changes}: {extra}")
            self.assertEqual(holdable, most > 0)
            yield self.adapter.stop()

    @inlineCallbacks
    def test_unknown_operation_is_a_custom_change(self) -> Any:
        self.host(queue=[started(opType="host-teleportation")])
        self.start()
        yield self.wait_for("begin")
        self.assertEqual(
            self.sink.of("begin")[0][:2], ("custom", {"operation": "host-teleportation", "expected_s": 60})
        )

    @inlineCallbacks
    def test_unknown_and_incomplete_events_are_ignored(self) -> Any:
        self.host(queue=[{"eventType": "party"}, {"eventType": "start"}, started()])
        self.start()
        yield self.wait_for("begin")
        self.assertEqual(self.sink.names("connected"), ["begin"])

    @inlineCallbacks
    def test_poll_fetches_at_most_ten_events(self) -> Any:
        self.host(queue=[started(operationId=number) for number in range(12)])
        self.start()
        yield self.wait_for("begin", 12)
        self.assertEqual(self.sink.names("update"), ["begin"] * 10 + ["connected"] + ["begin"] * 2)
        self.assertEqual([call[2] for call in self.sink.of("begin")], [str(number) for number in range(12)])


class AcknowledgementTests(VmwareCase):
    """Acknowledging an operation after the node gives clearance."""

    @inlineCallbacks
    def test_failed_acknowledgement_is_retried(self) -> Any:
        self.host(queue=[started()], behaviour={"ack-event": "garbage"})
        self.start()
        yield self.wait_for("begin")
        self.sink.begun[str(OPERATION)].callback(Clearance(confirmed=True))
        yield self.until_host(lambda host: sum(call[0] == "ack-event" for call in host["calls"]) == 1)
        self.host(behaviour={})
        host = yield self.until_host(lambda host: bool(host["acknowledged"]))
        self.assertEqual(host["acknowledged"], [OPERATION])
        self.assertEqual(self.sink.of("lost"), [])  # the polls succeeded

    @inlineCallbacks
    def test_rejected_acknowledgement_is_retried(self) -> Any:
        self.host(queue=[started()])
        self.start()
        yield self.wait_for("begin")
        refusal = json.dumps({"result": False, "errorMessage": "the host is busy"})
        self.host(behaviour={"ack-event": refusal})
        self.sink.begun[str(OPERATION)].callback(Clearance(confirmed=True))
        yield self.until_host(lambda host: "ack-event" in [call[0] for call in host["calls"]])
        self.host(behaviour={})
        yield self.until_host(lambda host: host["acknowledged"] == [OPERATION])

    @inlineCallbacks
    def test_clearance_after_stop_runs_nothing(self) -> Any:
        self.host(queue=[started()])
        self.start()
        yield self.wait_for("begin")
        yield self.adapter.stop()
        before = len(self.calls())
        self.sink.begun[str(OPERATION)].callback(Clearance(confirmed=True))
        yield deferLater(reactor, 0.3)
        self.assertEqual(len(self.calls()), before)

    @inlineCallbacks
    def test_stop_kills_hung_acknowledgement(self) -> Any:
        self.host(queue=[started()], behaviour={"ack-event": "hang"})
        self.start()
        yield self.wait_for("begin")
        self.sink.begun[str(OPERATION)].callback(Clearance(confirmed=True))
        host = yield self.until_host(lambda host: "ack-event" in [call[0] for call in host["calls"]])
        (pid,) = [pid for rpc, _, pid in host["calls"] if rpc == "ack-event"]
        yield self.adapter.stop()
        self.assertRaises(ProcessLookupError, os.kill, pid, 0)


class TokenTests(VmwareCase):
    """The registration token, which the host issues only once and to only one application."""

    @property
    def path(self) -> Path:
        return self.data_dir / "vmware.token"

    @inlineCallbacks
    def test_token_is_reused_after_restart(self) -> Any:
        for _ in range(2):
            self.start()
            yield self.wait_for("connected", len(self.sink.of("connected")) + 1)
            yield self.adapter.stop()
        host = self.host()
        self.assertEqual(self.calls().count("register"), 1)
        self.assertNotIn("unregister", self.calls())
        self.assertEqual(host["calls"][0][1], {"appName": "txvbcast", "notificationTypes": ["sla-miss"]})
        self.assertEqual(self.path.read_text(), host["tokens"][0])
        self.assertEqual(stat.S_IMODE(self.path.stat().st_mode), 0o600)
        self.assertEqual([path.name for path in self.data_dir.iterdir()], ["vmware.token"])

    @inlineCallbacks
    def test_unknown_token_causes_new_registration_without_losing_events(self) -> Any:
        self.path.write_text("an-old-token")
        self.host(queue=[started()])
        self.start(app_name="my node")
        yield self.wait_for("begin")
        host = self.host()
        self.assertEqual(self.calls()[:3], ["check-for-event", "register", "check-for-event"])
        self.assertEqual(host["calls"][1][1]["appName"], "my node")
        self.assertEqual(self.path.read_text(), host["tokens"][0])
        self.assertEqual(self.sink.of("lost"), [])

    @inlineCallbacks
    def test_old_token_is_kept_if_registration_is_rejected(self) -> Any:
        """The token may become valid again, for example after migrating back."""
        self.path.write_text("an-old-token")
        self.host(tokens=["somebody-else"])
        self.start()
        yield self.wait_for("lost")
        self.assertIn("Max allowed limit of 1 concurrent apps already registered", self.sink.of("lost")[0][0])
        self.host(tokens=["an-old-token"])
        yield self.wait_for("connected")
        self.assertEqual(self.path.read_text(), "an-old-token")

    @inlineCallbacks
    def test_node_does_not_register_if_token_cannot_be_saved(self) -> Any:
        """A lost token could be neither used nor unregistered."""
        self.data_dir.rmdir()
        self.start()
        yield self.wait_for("lost")
        self.assertIn(f"cannot save the token in {self.data_dir}", self.sink.of("lost")[0][0])
        self.assertEqual(self.calls(), [])
        self.data_dir.mkdir()
        yield self.wait_for("connected")

    @inlineCallbacks
    def test_unreadable_token_file_is_reported(self) -> Any:
        self.path.mkdir()
        self.start()
        yield self.wait_for("lost")
        self.assertIn("cannot read the token from", self.sink.of("lost")[0][0])
        self.assertEqual(self.calls(), [])

    @inlineCallbacks
    def test_corrupt_token_is_replaced(self) -> Any:
        self.path.write_bytes(b"\xff\xfe" * 10_000)
        self.start()
        yield self.wait_for("connected")
        self.assertEqual(self.path.read_text(), self.host()["tokens"][0])

    @inlineCallbacks
    def test_registration_without_token_is_reported(self) -> Any:
        self.host(behaviour={"register": '{"version": "1.0.0", "result": true}'})
        self.start()
        yield self.wait_for("lost")
        self.assertIn("accepted the registration but returned no token", self.sink.of("lost")[0][0])
        self.assertFalse(self.path.exists())


class FaultTests(VmwareCase):
    """Failures of the command, which are reported and retried."""

    @inlineCallbacks
    def check(self, behaviour: str, expected: str, **options: object) -> Any:
        """Check that a fault is reported as ``expected``, and that the waiting event arrives after recovery."""
        self.host(behaviour={"check-for-event": behaviour}, queue=[started()])
        self.start(**options)
        yield self.wait_for("lost")
        self.assertIn(expected, self.sink.of("lost")[0][0])
        self.assertEqual(set(self.sink.names()), {"lost"})
        self.host(behaviour={})
        yield self.wait_for("connected")
        self.assertEqual(len(self.sink.of("begin")), 1)

    @inlineCallbacks
    def test_persistent_fault_is_reported_with_identical_text(self) -> Any:
        """The sink then logs it only once."""
        self.host(behaviour={"register": "?!"})
        self.start()
        yield self.wait_for("lost", 3)
        self.assertEqual(len(set(self.sink.of("lost"))), 1, self.sink.calls)

    @inlineCallbacks
    def test_hung_command_times_out_and_is_killed(self) -> Any:
        yield self.check("hang", "(check-for-event) did not respond within 1500ms", timeout="1500ms")
        for _, _, pid in self.host()["calls"][:3]:
            self.assertRaises(ProcessLookupError, os.kill, pid, 0)

    def test_silent_failure_is_reported_with_exit_code(self) -> Deferred[Any]:
        return self.check("fail", "printed nothing; exited with code 3")

    def test_failure_outside_vmware_is_reported_with_hint(self) -> Deferred[Any]:
        return self.check("outside", "printed nothing; exited with code 1; is this machine a VMware guest?")

    def test_error_output_is_reported(self) -> Deferred[Any]:
        return self.check("complain", "exited with code 1; output: Unable to send command to VMware hypervisor.")

    def test_oversized_output_is_reported(self) -> Deferred[Any]:
        return self.check("flood", "printed more than 65536 bytes")

    def test_invalid_output_is_reported(self) -> Deferred[Any]:
        return self.check("?!", "printed an invalid reply; output: b'?!\\n'; exited with code 0")

    def test_truncated_json_is_reported(self) -> Deferred[Any]:
        return self.check('{"version": "1.0.0", "resu', "printed an invalid reply")

    def test_deeply_nested_json_is_reported(self) -> Deferred[Any]:
        return self.check('{"x":' + "[" * 10_000, "printed an invalid reply")

    def test_invalid_utf8_is_reported(self) -> Deferred[Any]:
        return self.check('{"result": true, "eventType": "\udcff"}', "printed an invalid reply")

    def test_non_integer_operation_id_is_reported(self) -> Deferred[Any]:
        event = json.dumps({"result": True, **started(operationId=6.2e18)})
        return self.check(event, "printed an invalid reply")

    def test_rejection_is_reported_with_reason(self) -> Deferred[Any]:
        refusal = json.dumps({"result": False, "errorMessage": "the host is busy"})
        return self.check(refusal, "was rejected by the host: the host is busy")

    def test_rejection_without_reason_is_reported(self) -> Deferred[Any]:
        return self.check('{"result": false}', "was rejected by the host: no reason given")

    @inlineCallbacks
    def test_disabled_notifications_are_reported(self) -> Any:
        self.host(enabled=False)
        self.start()
        yield self.wait_for("lost")
        self.assertIn("VM operation notification not enabled on this VM", self.sink.of("lost")[0][0])
        self.assertFalse((self.data_dir / "vmware.token").exists())

    @inlineCallbacks
    def test_missing_program_is_reported(self) -> Any:
        self.start(command=[str(self.folder / "tools")])
        yield self.wait_for("lost", 2)
        self.assertEqual(
            set(self.sink.of("lost")), {(f"'{self.folder}/tools' cannot be run: No such file or directory",)}
        )

    @inlineCallbacks
    def test_stop_kills_hung_command(self) -> Any:
        self.host(behaviour={"*": "hang"})
        self.start()
        host = yield self.until_host(lambda host: bool(host["calls"]))
        yield self.adapter.stop()
        self.assertRaises(ProcessLookupError, os.kill, host["calls"][0][2], 0)
        self.assertEqual(self.sink.calls, [])


class OptionTests(unittest.TestCase):
    """Option parsing."""

    def test_invalid_options_are_rejected(self) -> None:
        for options, expected in (
            ({"command": []}, "command: expected a program and its arguments"),
            ({"command": ["a\0"]}, "command: expected a program and its arguments"),
            ({"command": "vmtoolsd"}, "command: expected a list of strings"),
            ({"app_name": ""}, "app_name: expected a string that is not empty"),
            ({"poll": "1"}, "poll: '1' has no unit"),
            ({"timeout": "0s"}, "timeout: expected at least 0.001s"),
            ({"margin": 2}, "margin: expected a duration"),
            (
                {"token": "x"},
                "token: unknown option; expected one of: command, app_name, poll, timeout, margin",
            ),
        ):
            with self.assertRaises(ValueError) as caught:
                vmware.make(options, adapter_context(reactor))
            self.assertIn(expected, str(caught.exception))

    def test_default_options_create_adapter(self) -> None:
        adapter = vmware.make({}, adapter_context(reactor))
        self.assertEqual(tuple(adapter.kinds), ("migrate_out", "custom"))
        self.assertIsNone(self.successResultOf(adapter.stop()))
