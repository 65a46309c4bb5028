"""Tests of lease timing on a master with a fake clock, while members become absent and return."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from types import SimpleNamespace
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.trial import unittest

from txvbcast.config.settings import LimitsConfig
from txvbcast.errors import NoQuorum, OutcomeUnknown
from txvbcast.kv.lessor import EXPIRE_BATCH_MAX, POLL_INTERVAL_S, Lessor
from txvbcast.wire.kv_operations import ExpireLeases
from txvbcast.wire.messages import Standing

TIMEOUT_S = 1.0
HOLD_MAX_S = 60.0
FULL_S = 20
#: The keys of lease 7, as they are displayed.
KEYS = ["\\xff", "leader7"]


@attrs.define(eq=False)
class FakeLeaseStore:
    """A fake lease store that holds the TTL of each lease by ID."""

    name: str = "kv"
    leases: dict[int, int] = attrs.field(factory=dict)

    def lease_times(self) -> Mapping[int, int]:
        return self.leases

    def lease_count(self) -> int:
        return len(self.leases)

    def keys_of(self, lease: int) -> Collection[str]:
        return {f"leader{lease}", "\0\xff"}

    def subscribe(self, listener: Callable[[], None]) -> Callable[[], None]:
        return lambda: None


class FakeMaster:
    """A fake driver for node 1, the master of three. It applies submitted commands immediately."""

    def __init__(self, keys: FakeLeaseStore) -> None:
        self.keys = keys
        self.reasons: list[str] = []
        self.batches: list[int] = []
        peers = {member: SimpleNamespace(core=SimpleNamespace(standing=Standing.NORMAL, kind="")) for member in (2, 3)}
        config = SimpleNamespace(heartbeat=SimpleNamespace(timeout_s=TIMEOUT_S), limits=LimitsConfig())
        self.replica: Any = SimpleNamespace(
            term=SimpleNamespace(epoch=65537, opened=True),
            master=1,
            peers=peers,
            context=SimpleNamespace(config=config),
        )

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        return succeed(1)

    def submit(self, rm: str, payload: bytes, *how: object) -> Deferred[Any]:
        """Apply a command that expires leases."""
        if len(payload) > self.replica.context.config.limits.payload:
            raise ValueError("the payload exceeds limits.payload")
        leases = msgspec.msgpack.decode(payload, type=ExpireLeases).leases
        self.batches.append(len(leases))
        for lease in leases:
            del self.keys.leases[lease]
        return succeed(None)

    def emit_event(self, kind: str, reason: str, facts: Mapping[str, Any]) -> None:
        """Record the reason of a ``lease_held`` event."""
        assert kind == "lease_held"
        self.reasons.append(reason)


class LeaseTests(unittest.TestCase):
    """Lease 7, which nobody renews, and lease 8, which is renewed every 5 seconds."""

    def setUp(self) -> None:
        self.keys = FakeLeaseStore(leases={7: FULL_S, 8: FULL_S})
        self.master = FakeMaster(self.keys)
        self.clock = Clock()
        self.leases = Lessor(self.master, self.keys, self.clock, lambda peer, message: None, 1, HOLD_MAX_S)
        self.leases.start()
        self.addCleanup(self.leases.stop)
        self.advance(1)
        self.leases.keep(7)

    def advance(self, seconds: float) -> None:
        """Advance the clock, renewing lease 8 every 5 seconds."""
        for step in range(int(seconds / POLL_INTERVAL_S)):
            if step * POLL_INTERVAL_S % 5 == 0:
                self.leases.keep(8)
            self.clock.advance(POLL_INTERVAL_S)

    def set_standing(self, member: int, standing: Standing, kind: str = "") -> None:
        """Set a member's standing and its kind of absence."""
        self.master.replica.peers[member].core = SimpleNamespace(standing=standing, kind=kind)

    def held(self) -> list[tuple[int, list[str]]]:
        """Return each absent member with the keys that its absence preserves, according to the status."""
        return [(each["member"], each["keys"]) for each in self.leases.to_json()["held"]]

    def test_unrenewed_lease_expires_after_its_ttl(self) -> None:
        self.advance(FULL_S - 1)
        self.assertIn(7, self.keys.leases)
        self.advance(2)
        self.assertEqual(list(self.keys.leases), [8])

    def test_absence_suspends_lease_reports_it_once_and_resets_its_ttl(self) -> None:
        self.advance(10)
        self.set_standing(2, Standing.INACTIVE, "snapshot")
        self.advance(9)
        self.assertEqual((self.held(), self.master.reasons), ([], []))
        self.advance(2)
        self.assertEqual(self.held(), [(2, KEYS)])
        self.advance(30)
        self.assertEqual(self.held(), [(2, KEYS)])
        self.assertEqual(
            self.master.reasons, ["leases are suspended while node 2 is absent (snapshot): \\xff, leader7"]
        )
        self.set_standing(2, Standing.NORMAL)
        self.advance(FULL_S - 1)
        self.assertEqual(self.held(), [])
        self.assertIn(7, self.keys.leases)
        self.advance(2)
        self.assertNotIn(7, self.keys.leases)

    def test_lease_renewed_during_an_absence_is_no_longer_suspended(self) -> None:
        self.set_standing(2, Standing.INACTIVE, "snapshot")
        self.advance(FULL_S + 1)
        self.assertEqual(self.held(), [(2, KEYS)])
        self.leases.keep(7)
        self.advance(1)
        self.assertEqual(self.held(), [])
        self.advance(FULL_S)
        self.assertNotIn(7, self.keys.leases)

    def test_suspension_ends_after_hold_max(self) -> None:
        self.set_standing(2, Standing.INACTIVE, "snapshot")
        self.advance(HOLD_MAX_S - 1)
        self.assertEqual(self.held(), [(2, KEYS)])
        self.advance(2)
        self.assertEqual(self.held(), [])
        self.advance(FULL_S - 3)
        self.assertIn(7, self.keys.leases)
        self.advance(3)
        self.assertNotIn(7, self.keys.leases)

    def test_two_absences_do_not_extend_a_lease_twice(self) -> None:
        self.set_standing(2, Standing.INACTIVE, "snapshot")
        self.set_standing(3, Standing.INACTIVE, "freeze")
        self.advance(30)
        self.assertEqual(self.held(), [(2, KEYS), (3, KEYS)])
        self.set_standing(2, Standing.FAILED)
        self.set_standing(3, Standing.FAILED)
        self.advance(FULL_S - 1)
        self.assertIn(7, self.keys.leases)
        self.advance(2)
        self.assertNotIn(7, self.keys.leases)

    def test_reboot_does_not_suspend_leases(self) -> None:
        self.set_standing(2, Standing.INACTIVE, "reboot")
        self.advance(FULL_S + 1)
        self.assertNotIn(7, self.keys.leases)


class MassExpiryTests(unittest.TestCase):
    """Many leases with the same deadline, as after a change of master."""

    def start(self, count: int, payload: int = LimitsConfig().payload) -> None:
        """Run until the check at which ``count`` leases with the longest possible IDs are overdue."""
        self.keys = FakeLeaseStore(leases={(1 << 62) + number: FULL_S for number in range(count)})
        self.master, self.clock = FakeMaster(self.keys), Clock()
        self.limit_payload(payload)
        self.leases = Lessor(self.master, self.keys, self.clock, lambda peer, message: None, 1, HOLD_MAX_S)
        self.leases.start()
        self.addCleanup(self.leases.stop)
        self.clock.pump([POLL_INTERVAL_S] * int((FULL_S + TIMEOUT_S) / POLL_INTERVAL_S))
        self.assertEqual(len(self.keys.leases), count)

    def limit_payload(self, payload: int) -> None:
        self.master.replica.context.config.limits = LimitsConfig(payload=payload)

    def test_batches_fit_the_payload_limit(self) -> None:
        for payload in (23, 24, 100, *range(155, 175), 1024):
            self.start(130, payload)
            self.clock.advance(POLL_INTERVAL_S)
            self.assertEqual(self.keys.leases, {}, payload)

    def test_batches_are_limited_and_follow_each_other_without_a_pause(self) -> None:
        self.start(2 * EXPIRE_BATCH_MAX + 1)
        self.clock.advance(POLL_INTERVAL_S)
        self.assertEqual(self.master.batches, [EXPIRE_BATCH_MAX, EXPIRE_BATCH_MAX, 1])

    def test_expiry_continues_after_submit_raises(self) -> None:
        self.start(3, payload=1)
        self.clock.advance(POLL_INTERVAL_S)
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)
        self.limit_payload(1024)
        self.clock.advance(POLL_INTERVAL_S)
        self.assertEqual(self.keys.leases, {})

    def test_lease_cannot_be_renewed_while_an_earlier_expiry_may_still_commit(self) -> None:
        self.start(1)
        errors = [OutcomeUnknown("no response")]
        patch = self.patch(self.master, "submit", lambda *_: fail(errors.pop() if errors else NoQuorum("no quorum")))
        self.clock.pump([POLL_INTERVAL_S] * 2)
        renewed = self.leases.keep(1 << 62)
        self.clock.advance(0)
        self.assertNoResult(renewed)
        patch.restore()
        self.clock.pump([POLL_INTERVAL_S] * 2)
        self.assertEqual(self.successResultOf(renewed).full_s, 0)
