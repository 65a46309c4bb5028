"""The record of the leases that the apply backlog may change."""

from twisted.trial import unittest

from txvbcast.core.base import effects
from txvbcast.core.base.apply_progress import ApplyProgress
from txvbcast.kv.unapplied_leases import UnappliedLeases
from txvbcast.node.apply.backlog import ApplyBacklog, Restoration
from txvbcast.wire import kv_operations as ops
from txvbcast.wire.kv import decode_operation, put_payload
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, MembersEntry, Mode

LEASES = range(1, 9)


def applying(seq: int, *payloads: tuple[str, bytes], skipped: bool = False) -> effects.Apply:
    labels = tuple(Label(1, rm) for rm, _ in payloads)
    items = tuple(payload for _, payload in payloads)
    flight = Flight(id=FlightId(1, 1, seq), mode=Mode.BROADCAST, born=0, oldest=seq, items=items, labels=labels)
    return effects.Apply(Entry(seq, 1, flight), skipped)


def revoke(lease: int, rm: str = "kv") -> tuple[str, bytes]:
    return rm, ops.encode_command(ops.RevokeLease(lease))


class UnappliedLeasesTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.progress: list[list[int]] = []
        self.unapplied = UnappliedLeases("kv", lambda: self.progress.append(self.changing()))
        self.backlog = ApplyBacklog({}, lambda: False, ApplyProgress())
        self.backlog.observer = self.unapplied

    def changing(self) -> list[int]:
        return [*filter(self.unapplied.may_change, LEASES)]

    def test_each_lease_command_names_its_leases_and_writes_of_keys_name_none(self) -> None:
        commands = (
            ops.GrantLease(1, 5),
            ops.RevokeLease(2),
            ops.ExpireLeases(1, (3,)),
            ops.UpdateLeases(1, 0, 0, (4,), ((5, ops.LeaseCheckpoint(1, 0)),), (6,)),
            ops.PutOp(b"key", b"", 7),
            ops.TxnCommand((ops.PutOp(b"key", b"", 8),)),
        )
        payloads = (put_payload("key", b""), b"", b"malformed", *map(ops.encode_command, commands))
        self.backlog.hold(applying(1, *(("kv", payload) for payload in payloads)))
        self.assertEqual(self.changing(), [1, 2, 3, 4, 5, 6])

    def test_command_in_an_unusual_encoding_counts(self) -> None:
        payload = b"\xdc\x00\x02\xd9\x06revoke\x03"
        self.assertEqual(decode_operation(payload), ops.RevokeLease(3))
        self.backlog.hold(applying(1, ("kv", payload)))
        self.assertEqual(self.changing(), [3])

    def test_other_managers_and_skipped_entries_change_no_lease(self) -> None:
        self.backlog.hold(applying(1, revoke(1, "other"), revoke(2), revoke(3, "other")))
        self.backlog.hold(applying(2, revoke(4), skipped=True))
        self.assertEqual(self.changing(), [2])

    def test_lease_counts_until_its_last_change_is_applied_although_the_backlog_lasts(self) -> None:
        self.backlog.hold(applying(2, revoke(1), revoke(2), revoke(2)))
        self.backlog.hold(applying(4, revoke(1)))
        self.assertEqual([*map(self.unapplied.has_change_up_to, (1, 2))], [False, True])
        for seq in range(1, 6):
            self.unapplied.on_applied(seq)
        self.assertEqual(self.progress, [[1], []])

    def test_received_snapshot_may_change_every_lease_until_it_is_restored(self) -> None:
        self.backlog.hold(Restoration(9, (None for _ in range(2)), 0))
        for _ in range(3):
            self.backlog.run_slice()
            self.assertEqual((self.changing(), self.unapplied.may_change_all), ([*LEASES], True))
        self.backlog.run_slice()
        self.assertEqual((self.progress, self.unapplied.may_change_all), ([[]], False))

    def test_recovery_may_change_every_lease_but_another_change_of_members_none(self) -> None:
        self.backlog.hold(effects.Apply(Entry(1, 1, members=MembersEntry(()))))
        self.assertEqual(self.changing(), [])
        self.backlog.hold(effects.Apply(Entry(2, 1, members=MembersEntry((), min_revision=0))))
        self.assertEqual(self.changing(), [*LEASES])
