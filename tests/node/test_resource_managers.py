"""Tests of a node's resource managers: voting, applying and deduplication."""

from functools import partial
from typing import Any

import attrs
import msgspec
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import capturedLogs
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.cluster.ledger import BatchLedger, Item, Ledger, flight_with, item
from tests.core.samples import entry, examples, flight, standing
from tests.node.test_database_calls import snapshot
from tests.properties import given
from txvbcast.core.terms.master_term import accepted_part
from txvbcast.errors import Aborted, Committed, OutcomeUnknown, reason_of
from txvbcast.interfaces import IResourceManager, Refused, Tx
from txvbcast.node.managers.dedup import DedupLimits, DedupTable
from txvbcast.node.managers.manager_votes import REASON_CHARS_MAX
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.wire.labels import Request, label_of_one
from txvbcast.wire.messages import INT64_MAX, Entry, Flight, Label, Mode, Refusal, Standing

#: Two pairs of transactions with invalid request numbers, one valid transaction, and one without a label.
MALFORMED = flight(
    items=(b"a", b"b", b"c", b"d", b"e", b"f"),
    labels=(Label(2, "ledger", "s"), Label(2, "ledger", "s", first=INT64_MAX), Label(1, "ledger", "s", first=3)),
    mode=Mode.TWO_PHASE,
)


def make_flight(*items: Item, number: int = 1, mode: Mode = Mode.TWO_PHASE) -> Flight:
    """Return a flight from node 3."""
    return flight_with(number, *items, origin=3, mode=mode)


class ResourceManagersCase(unittest.TestCase):
    """A node with one resource manager."""

    def setUp(self) -> None:
        self.ledger = Ledger()
        self.resource_managers = ResourceManagers([self.ledger])
        self.votes: list[tuple[Refusal, ...]] = []

    def prepare(self, some_flight: Flight) -> None:
        """Ask for the votes."""
        self.resource_managers.prepare(some_flight, self.votes.append)

    def apply(
        self, what: Flight, seq: int = 1, accepted: tuple[int, ...] | None = None, skipped: bool = False
    ) -> list[Any]:
        """Apply a flight as a log entry, and return the response to each transaction."""
        applied = self.resource_managers.apply(Entry(seq, 1, flight=accepted_part(what, accepted)), skipped)
        committed = [Committed(seq, index, result) for index, result in enumerate(applied.results)]
        return [applied.repeats.get(index, each) for index, each in enumerate(committed)]

    def take_calls(self) -> list[tuple[str, bytes]]:
        """Return and clear the calls that the manager has received."""
        told, self.ledger.told = self.ledger.told, []
        return told


class VotingTests(ResourceManagersCase):
    def test_ledger_provides_the_resource_manager_interface(self) -> None:
        self.assertTrue(verifyObject(IResourceManager, self.ledger))

    def test_yes_votes_give_no_refusals_and_the_manager_sees_the_transaction(self) -> None:
        self.prepare(make_flight(item(b"a"), item(b"b", "r1"), number=9))
        self.assertEqual(self.votes, [()])
        self.assertEqual(self.take_calls(), [("prepare", b"a"), ("prepare", b"b")])
        expected = Tx("ledger", b"b", Mode.TWO_PHASE, "3.1.9", index=1, seq=0, request_id="r1")
        self.assertEqual(self.ledger.transactions[1], expected)

    def test_refusals_carry_the_managers_reason_in_item_order(self) -> None:
        self.ledger.answers = {
            b"a": lambda: Refused("no stock"),
            b"c": lambda: False,
            b"d": lambda: None,
            b"e": lambda: 1,
        }
        self.prepare(make_flight(*(item(payload) for payload in (b"a", b"b", b"c", b"d", b"e"))))
        refused = "refused by the resource manager"
        vetoes = Refusal(0, "no stock", veto=True), Refusal(2, refused, veto=True)
        self.assertEqual(self.votes, [(*vetoes, Refusal(3, refused), Refusal(4, refused))])

    def test_ballot_completes_with_the_last_deferred_vote(self) -> None:
        first, second = Deferred[bool](), Deferred[Refused]()
        self.ledger.answers = {b"a": lambda: first, b"b": lambda: second, b"c": lambda: succeed(False)}
        self.prepare(make_flight(item(b"a"), item(b"b"), item(b"c")))
        second.callback(Refused("no stock"))
        self.assertEqual(self.votes, [])
        first.callback(True)
        self.assertEqual(
            self.votes, [(Refusal(1, "no stock", veto=True), Refusal(2, "refused by the resource manager", veto=True))]
        )

    def test_exception_is_logged_and_counts_as_a_refusal(self) -> None:
        def broken() -> bool:
            raise ZeroDivisionError("by zero")

        self.ledger.answers = {b"a": broken, b"b": lambda: fail(OSError("disk full"))}
        self.prepare(make_flight(item(b"a"), item(b"b"), item(b"c")))
        failed = "resource manager ledger failed to vote: "
        self.assertEqual(self.votes, [(Refusal(0, f"{failed}by zero"), Refusal(1, f"{failed}disk full"))])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)
        self.resource_managers.release(make_flight().id)
        self.assertEqual(self.take_calls()[-1], ("abort", b"c"))
        self.assertEqual(len(self.ledger.transactions), 4, "a failed vote needs no abort")

    def test_any_reason_is_converted_to_a_bounded_encodable_string(self) -> None:
        told: list[tuple[Any, str]] = [
            (Refused("\ud800"), r"\ud800"),
            (Refused(5), "5"),  # type: ignore[arg-type]
            (Refused("x" * 10**6), "x" * REASON_CHARS_MAX),
        ]
        for answer, reason in told:
            self.votes.clear()
            self.ledger.answers = {b"a": partial(lambda given: given, answer)}
            self.prepare(make_flight(item(b"a")))
            self.assertEqual(self.votes, [(Refusal(0, reason, veto=True),)])

    def test_invalid_vote_counts_as_a_refusal_and_is_logged_once(self) -> None:
        """A ``return`` is easily forgotten."""
        self.ledger.answers = {b"a": lambda: None}
        with capturedLogs() as notes:
            for _ in range(2):
                self.prepare(make_flight(item(b"a")))
        self.assertEqual(self.votes, [(Refusal(0, "refused by the resource manager"),)] * 2)
        self.assertEqual([(note["rm"], note["vote"]) for note in notes], [("ledger", "None")])

    def test_unknown_manager_is_refused_by_name(self) -> None:
        self.prepare(make_flight(item(b"a", rm="stock"), item(b"b")))
        self.assertEqual(self.votes, [(Refusal(0, "this node has no resource manager named 'stock'"),)])

    def test_only_transactions_with_malformed_labels_are_refused(self) -> None:
        self.prepare(MALFORMED)
        (refused,) = self.votes
        self.assertEqual([refusal.index for refusal in refused], [0, 1, 2, 3, 5])
        self.assertIn("the flight has missing or invalid labels", refused[0].reason)
        self.assertEqual(self.take_calls(), [("prepare", b"e")])

    def test_transaction_reaches_only_the_manager_that_it_names(self) -> None:
        other = Ledger("other")
        self.resource_managers = ResourceManagers([other, self.ledger])
        self.assertEqual(self.resource_managers.names, ("ledger", "other"))
        both = make_flight(item(b"a"), item(b"b", rm="other"), item(b"c", rm="other"))
        self.prepare(both)
        self.apply(both, accepted=(0, 1))
        self.assertEqual(self.take_calls(), [("prepare", b"a"), ("commit", b"a")])
        self.assertEqual(other.told, [("prepare", b"b"), ("prepare", b"c"), ("abort", b"c"), ("commit", b"b")])


class SettlementTests(ResourceManagersCase):
    """Each yes vote is followed by exactly one commit or abort, and a refusal by no abort."""

    def setUp(self) -> None:
        super().setUp()
        self.flight = make_flight(item(b"a"), item(b"b"), item(b"c"))
        self.ledger.answers[b"b"] = lambda: False

    def test_accepted_transactions_are_applied_in_order_even_if_refused_here(self) -> None:
        self.prepare(self.flight)
        self.take_calls()
        self.assertEqual(
            self.apply(self.flight, 4),
            [Committed(4, 0, b"did a"), Committed(4, 1, b"did b"), Committed(4, 2, b"did c")],
        )
        self.assertEqual(self.take_calls(), [("commit", b"a"), ("commit", b"b"), ("commit", b"c")])
        self.assertEqual([tx.seq for tx in self.ledger.transactions[-3:]], [4, 4, 4])

    def test_prepared_but_unaccepted_transaction_is_aborted_and_indices_are_kept(self) -> None:
        self.prepare(self.flight)
        self.take_calls()
        self.assertEqual(self.apply(self.flight, 4, (2,)), [Committed(4, 0, b"did c")])
        self.assertEqual(self.take_calls(), [("abort", b"a"), ("commit", b"c")])
        self.assertEqual([(tx.index, tx.seq) for tx in self.ledger.transactions[-2:]], [(0, 0), (2, 4)])

    def test_release_aborts_each_yes_vote_once(self) -> None:
        self.prepare(self.flight)
        self.take_calls()
        self.resource_managers.release(self.flight.id)
        self.assertEqual(self.take_calls(), [("abort", b"a"), ("abort", b"c")])
        self.resource_managers.release(self.flight.id)
        self.assertEqual(self.take_calls(), [])

    def test_fenced_flight_is_aborted(self) -> None:
        self.prepare(self.flight)
        self.take_calls()
        self.assertEqual(self.apply(self.flight, skipped=True), [])
        self.assertEqual(self.take_calls(), [("abort", b"a"), ("abort", b"c")])

    def test_flight_without_a_vote_is_committed_and_never_aborted(self) -> None:
        self.assertEqual(len(self.apply(self.flight)), 3)
        self.resource_managers.release(self.flight.id)
        self.assertEqual([what for what, _ in self.take_calls()], ["commit"] * 3)

    def test_standing_entry_reaches_no_manager(self) -> None:
        self.assertEqual(self.resource_managers.apply(entry(1, standing(2, Standing.FAILED)), False), ApplyResult())
        self.assertEqual(self.take_calls(), [])

    def test_late_yes_after_release_is_aborted_and_ends_the_vote(self) -> None:
        late = Deferred[bool]()
        self.ledger.answers[b"c"] = lambda: late
        self.prepare(self.flight)
        self.take_calls()
        self.resource_managers.release(self.flight.id)
        self.assertEqual(self.take_calls(), [("abort", b"a")])
        self.assertEqual(self.votes, [])
        late.callback(True)
        self.assertEqual((self.take_calls(), len(self.votes)), ([("abort", b"c")], 1))

    def test_late_refusal_after_release_only_ends_the_vote(self) -> None:
        late = Deferred[bool]()
        self.ledger.answers[b"c"] = lambda: late
        self.prepare(self.flight)
        self.resource_managers.release(self.flight.id)
        self.take_calls()
        late.callback(False)
        self.assertEqual((self.take_calls(), len(self.votes)), ([], 1))

    def test_late_yes_after_apply_is_aborted_only_if_not_accepted(self) -> None:
        first, last = Deferred[bool](), Deferred[bool]()
        self.ledger.answers |= {b"a": lambda: first, b"c": lambda: last}
        self.prepare(self.flight)
        self.take_calls()
        self.apply(self.flight, accepted=(0, 1))
        self.assertEqual(self.take_calls(), [("commit", b"a"), ("commit", b"b")])
        first.callback(True)
        self.assertEqual(self.take_calls(), [])
        last.callback(True)
        self.assertEqual((self.take_calls(), self.votes), ([("abort", b"c")], []))

    def test_restore_aborts_what_is_prepared_and_no_abort_follows_a_later_commit(self) -> None:
        late = Deferred[bool]()
        self.ledger.answers[b"c"] = lambda: late
        self.prepare(self.flight)
        self.take_calls()
        self.resource_managers.restore(snapshot())
        self.assertEqual(self.take_calls(), [("abort", b"a")])
        self.apply(self.flight, seq=6, accepted=(0, 2))
        late.callback(True)
        self.assertEqual((self.take_calls(), len(self.votes)), ([("commit", b"a"), ("commit", b"c")], 1))

    def test_late_failure_after_apply_is_only_logged(self) -> None:
        late = Deferred[bool]()
        self.ledger.answers[b"c"] = lambda: late
        self.prepare(self.flight)
        self.apply(self.flight, accepted=(0,))
        self.take_calls()
        late.errback(OSError("disk full"))
        self.assertEqual((self.take_calls(), self.votes), ([], []))
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)

    def test_exception_from_abort_is_logged_and_other_aborts_continue(self) -> None:
        async def later(tx: Tx) -> None:
            raise OSError("disk full")

        for abort, kind in ((lambda tx: 1 // 0, ZeroDivisionError), (later, OSError)):
            self.patch(self.ledger, "abort", abort)
            self.prepare(self.flight)
            self.resource_managers.release(self.flight.id)
            self.assertEqual(len(self.flushLoggedErrors(kind)), 2)

    def test_exception_from_commit_propagates_with_the_log_position(self) -> None:
        """It must not be swallowed, because this manager may have diverged from the other replicas."""
        for error in (ZeroDivisionError("a bug"), SystemExit(3), MemoryError()):
            for ledger, which in ((Ledger(), "transaction 1 (request ID r1)"), (BatchLedger(), "transactions 0 to 1")):
                self.resource_managers = ResourceManagers([ledger])
                ledger.commit = partial(self.broken_commit, error)  # type: ignore[method-assign]
                with self.assertRaises(type(error)) as caught:
                    self.apply(make_flight(item(b"a"), item(b"b", "r1"), number=7), 12)
                message = reason_of(caught.exception)
                for part in ("resource manager ledger", which, "flight 3.1.7, entry 12", type(error).__name__):
                    self.assertIn(part, message)
                del error.__notes__

    def broken_commit(self, error: BaseException, tx: Tx) -> bytes:
        """Raise ``error`` for the second transaction."""
        if tx.payload == b"b":
            raise error
        return b""

    def test_asynchronous_commit_raises_type_error(self) -> None:
        """A coroutine would never run, and a Deferred may fail: neither has applied the transaction."""

        async def later(tx: Tx) -> bytes:
            return b""

        for commit in (later, lambda tx: Deferred()):
            self.ledger.commit = commit  # type: ignore[method-assign, assignment]
            with self.assertRaises(TypeError) as caught:
                self.apply(self.flight)
            self.assertIn("must apply the transaction synchronously", str(caught.exception))

    def test_non_bytes_results_become_empty_and_are_logged_once_except_none(self) -> None:
        results: list[Any] = [None, bytearray(b"a"), "text", 5]
        self.ledger.commit = lambda tx: results[tx.index]  # type: ignore[method-assign]
        four = [item(b"a") for _ in results]
        with capturedLogs() as notes:
            found = [self.apply(make_flight(*four, number=seq), seq) for seq in (1, 2)]
        self.assertEqual([[each.result for each in answers] for answers in found], [[b"", b"a", b"", b""]] * 2)
        self.assertEqual([(note["rm"], note["type"], note["seq"]) for note in notes], [("ledger", "str", 1)])


class ApplyTests(ResourceManagersCase):
    def test_transactions_with_malformed_labels_get_empty_results_and_are_logged(self) -> None:
        for seq, accepted in enumerate((None, (1, 3, 4, 5)), 1):
            with capturedLogs() as notes:
                results = self.apply(MALFORMED, seq, accepted)
            self.assertEqual([note["seq"] for note in notes], [seq])
            expected = [b"", b"", b"", b"", b"did e", b""] if accepted is None else [b"", b"", b"did e", b""]
            self.assertEqual([committed.result for committed in results], expected)
        self.assertEqual(self.take_calls(), [("commit", b"e")])

    def test_unknown_manager_gets_empty_results_and_is_logged_once(self) -> None:
        with capturedLogs() as notes:
            for number in (1, 2):
                results = self.apply(make_flight(item(b"a", rm="stock"), item(b"b"), number=number), number)
                self.assertEqual(results, [Committed(number, 0, b""), Committed(number, 1, b"did b")])
        self.assertEqual([note["rm"] for note in notes], ["stock"])

    def test_entries_up_to_the_initial_applied_seq_are_skipped(self) -> None:
        self.ledger = Ledger(applied_seq=5)
        self.resource_managers = ResourceManagers([self.ledger])
        for seq in (4, 5, 6):
            self.apply(make_flight(item(b"a"), number=seq), seq)
        self.assertEqual([tx.seq for tx in self.ledger.transactions], [6])

    def test_updating_applied_seq_does_not_skip_the_rest_of_an_entry(self) -> None:
        def commit(tx: Tx) -> bytes:
            self.ledger.applied_seq = tx.seq
            return Ledger.commit(self.ledger, tx)

        self.resource_managers = ResourceManagers([self.ledger, Ledger("stock")])
        self.ledger.commit = commit  # type: ignore[method-assign]
        self.apply(make_flight(item(b"a"), item(b"b", rm="stock"), item(b"c")), 1)
        self.assertEqual(self.take_calls(), [("commit", b"a"), ("commit", b"c")])


class BatchManagerTests(ResourceManagersCase):
    """Tests with a manager that votes on and applies whole runs."""

    def setUp(self) -> None:
        super().setUp()
        self.ledger = BatchLedger()
        self.resource_managers = ResourceManagers([self.ledger])

    def test_batch_votes_are_settled_like_individual_ones(self) -> None:
        self.ledger.answers = {b"a": lambda: Refused("no stock"), b"c": lambda: False}
        flight = make_flight(*(item(payload) for payload in (b"a", b"b", b"c", b"d")), number=9)
        self.prepare(flight)
        self.assertEqual(
            self.votes, [(Refusal(0, "no stock", veto=True), Refusal(2, "refused by the resource manager", veto=True))]
        )
        self.assertEqual(self.ledger.transactions[1], Tx("ledger", b"b", Mode.TWO_PHASE, "3.1.9", index=1))
        self.take_calls()
        self.apply(flight, 4, accepted=(3,))
        self.assertEqual(self.take_calls(), [("abort", b"b"), ("commit", b"d")])

    def test_exception_is_logged_and_refuses_the_whole_run(self) -> None:
        self.patch(self.ledger, "prepare_many", lambda run: 1 / 0)
        self.prepare(make_flight(item(b"a"), item(b"b")))
        failed = "resource manager ledger failed to vote: division by zero"
        self.assertEqual(self.votes, [(Refusal(0, failed), Refusal(1, failed))])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.resource_managers.release(make_flight().id)
        self.assertEqual(self.take_calls(), [])

    def test_wrong_number_of_votes_or_results_raises(self) -> None:
        resource_managers = ResourceManagers([self.ledger])
        for name, act in (("prepare_many", self.prepare), ("commit_many", self.apply)):
            self.resource_managers = resource_managers
            self.patch(self.ledger, name, lambda run: [b""])
            with self.assertRaises(ValueError) as caught:
                act(make_flight(item(b"a"), item(b"b")))
            self.assertIn("resource manager ledger returned 1 ", str(caught.exception))

    def test_duplicates_and_other_managers_split_runs_and_results_keep_their_offsets(self) -> None:
        self.apply(make_flight(item(b"a", "r1")), 3)
        self.take_calls()
        items = (
            item(b"b"),
            item(b"c"),
            item(b"a", "r1"),
            item(b"d"),
            item(b"x", rm=""),
            item(b"e", rm="stock"),
            item(b"f"),
        )
        found = self.apply(make_flight(*items, number=2, mode=Mode.BROADCAST), 4)
        self.assertEqual(self.take_calls(), [("commit", payload) for payload in (b"b", b"c", b"d", b"f")])
        self.assertEqual(
            [committed.result for committed in found],
            [b"did b", b"did c", b"did a", b"did d", b"", b"", b"did f"],
        )
        self.assertEqual(found[2], Committed(3, 0, b"did a"))


class SubmitterTests(ResourceManagersCase):
    """Tests of users who may see only their own results."""

    def ask(self, seq: int, user: str, request_id: str = "r") -> Any:
        """Apply a request of ``user``, or of a user without limits if the name is empty. Return the response."""
        flight = make_flight((b"a", label_of_one("ledger", request_id, user)), number=seq, mode=Mode.BROADCAST)
        return self.apply(flight, seq)[0]

    def test_result_is_found_by_its_submitter_and_by_users_without_limits(self) -> None:
        committed = self.ask(1, "eve")
        self.ask(2, "", "other")
        found = [self.resource_managers.outcome("r", user) for user in ("eve", "", "bob")]
        self.assertEqual(found, [committed, committed, None])
        self.assertIsNone(self.resource_managers.outcome("other", "eve"))

    def test_duplicate_of_another_users_request_is_not_applied_and_has_no_result(self) -> None:
        committed = self.ask(1, "eve")
        self.take_calls()
        self.assertIsInstance(self.ask(2, "bob"), OutcomeUnknown)
        self.assertEqual((self.ask(3, "eve"), self.ask(4, ""), self.take_calls()), (committed, committed, []))

    def test_snapshot_keeps_the_submitter_and_is_unchanged_without_one(self) -> None:
        table, restored = DedupTable(), DedupTable()
        table.take([label_of_one("ledger", "own", "eve"), label_of_one("ledger", "other")])
        table.keep(1, [b"1", b"2"], [b"a", b"b"])
        rows = msgspec.msgpack.decode(msgspec.msgpack.encode(dict(table.rows())))
        self.assertEqual([len(request_range) for _, _, request_range in rows["0"]], [8, 7])
        restored.restore_rows(rows)
        found = [restored.result(Request(name), "eve") for name in ("own", "other")]
        self.assertEqual(found, [Committed(1, 0, b"1"), None])


class NumberedRequestTests(ResourceManagersCase):
    """Tests of clients that number their requests."""

    def ask(self, seq: int, *numbers: int, done: int = 0) -> list[Any]:
        """Apply the requests with these numbers in one entry."""
        items = [(b"%d" % number, Label(1, "ledger", "client", number, done)) for number in numbers]
        return self.apply(make_flight(*items, number=seq, mode=Mode.BROADCAST), seq)

    def assert_forgotten(self, answers: list[Any]) -> None:
        """Assert that the request was not applied, and failed with OutcomeUnknown."""
        self.assertEqual(([type(answer) for answer in answers], self.take_calls()), ([OutcomeUnknown], []))

    def test_late_request_number_is_not_a_duplicate(self) -> None:
        self.ask(1, 2, 3)
        self.assertEqual(self.ask(2, 1, 3), [Committed(2, 0, b"did 1"), Committed(1, 1, b"did 3")])
        self.assertEqual(self.take_calls(), [("commit", b"2"), ("commit", b"3"), ("commit", b"1")])
        self.assertEqual(self.resource_managers.outcome("client#2"), Committed(1, 0, b"did 2"))

    def test_acknowledged_request_is_dropped_and_never_applied_again(self) -> None:
        self.ask(1, 1, 2, 3)
        self.ask(2, 4, done=2)
        self.assertEqual(
            [self.resource_managers.outcome(f"client#{k}") is None for k in (1, 2, 3)], [True, True, False]
        )
        self.take_calls()
        self.assert_forgotten(self.ask(3, 2, done=2))

    def test_oldest_unacknowledged_results_are_evicted_and_not_applied_again(self) -> None:
        self.resource_managers = ResourceManagers([self.ledger], dedup_limits=DedupLimits(results=3))
        self.ask(1, 1, 2)
        self.ask(2, 3, 4, 5)
        self.assertEqual(
            [self.resource_managers.outcome(f"client#{k}") is None for k in range(1, 6)], [True, True] + [False] * 3
        )
        self.take_calls()
        self.assert_forgotten(self.ask(3, 1))

    def test_least_recently_used_session_is_evicted(self) -> None:
        self.resource_managers = ResourceManagers([self.ledger], dedup_limits=DedupLimits(sessions=2))
        for seq, name in enumerate(("x", "y", "x", "z"), 1):
            self.apply(make_flight(item(b"a", f"{name}#{seq}"), number=seq, mode=Mode.BROADCAST), seq)
        found = [self.resource_managers.outcome(name) is None for name in ("x#1", "y#2", "x#3", "z#4")]
        self.assertEqual(found, [False, True, False, False])

    def test_large_gap_in_request_numbers_is_cheap(self) -> None:
        self.ask(1, 1)
        self.ask(2, 10**15, done=10**15 - 1)
        self.assertIsNone(self.resource_managers.outcome("client#1"))
        self.assertEqual(self.resource_managers.outcome(f"client#{10**15}"), Committed(2, 0, b"did %d" % 10**15))

    def test_partly_refused_batch_keeps_request_numbers_and_results(self) -> None:
        self.resource_managers = ResourceManagers([BatchLedger()])
        batch = flight(
            items=(b"7", b"8", b"9", b"10", b"x"), labels=(Label(4, "ledger", "client", 7), Label(1, "ledger"))
        )
        self.assertEqual(
            self.apply(batch, 4, (1, 3, 4)),
            [Committed(4, 0, b"did 8"), Committed(4, 1, b"did 10"), Committed(4, 2, b"did x")],
        )
        self.assertEqual(
            [self.resource_managers.outcome(f"client#{k}") for k in range(7, 11)],
            [None, Committed(4, 0, b"did 8"), None, Committed(4, 1, b"did 10")],
        )
        again = msgspec.structs.replace(batch, id=msgspec.structs.replace(batch.id, number=2), mode=Mode.TWO_PHASE)
        self.prepare(again)
        self.assertEqual(
            self.apply(again, 5, (0, 1, 2, 3)),
            [
                Committed(5, 0, b"did 7"),
                Committed(4, 0, b"did 8"),
                Committed(5, 2, b"did 9"),
                Committed(4, 1, b"did 10"),
            ],
        )


class DuplicateTests(ResourceManagersCase):
    """Tests of deduplication by request ID."""

    def test_duplicate_gets_the_first_result_and_is_not_applied(self) -> None:
        first = self.apply(make_flight(item(b"a"), item(b"b", "r1")), 4)
        self.assertEqual(self.resource_managers.outcome("r1"), Committed(4, 1, b"did b"))
        self.take_calls()
        self.assertEqual(self.apply(make_flight(item(b"b", "r1"), number=2), 5), first[1:])
        self.assertEqual(self.take_calls(), [])
        self.assertIsNone(self.resource_managers.outcome("r2"))

    def test_equal_transactions_without_request_id_are_both_applied(self) -> None:
        self.apply(make_flight(item(b"a"), item(b"a")))
        self.assertEqual(self.take_calls(), [("commit", b"a")] * 2)

    def test_duplicate_within_one_entry_is_aborted_and_gets_the_first_result(self) -> None:
        twice = make_flight(item(b"a", "r1"), item(b"a", "r1"))
        self.prepare(twice)
        self.take_calls()
        self.assertEqual(self.apply(twice, 4), [Committed(4, 0, b"did a")] * 2)
        self.assertEqual(self.take_calls(), [("abort", b"a"), ("commit", b"a")])

    def test_reused_request_id_is_rejected_and_the_first_result_is_kept(self) -> None:
        self.resource_managers = ResourceManagers([self.ledger, Ledger("stock")])
        self.apply(make_flight(item(b"a"), item(b"b", "r1"), item(b"c", "r2"), item(b"d", "r2")), 4)
        self.take_calls()
        for seq, other in enumerate((item(b"other", "r1"), item(b"b", "r1", rm="stock")), 5):
            (answer,) = self.apply(make_flight(other, number=seq), seq)
            self.assertIsInstance(answer, Aborted)
            self.assertIn("request ID 'r1' was used for another transaction, committed at seq 4, index 1", str(answer))
            self.assertEqual(answer.code, "id-reused")
        self.assertEqual(self.take_calls(), [])
        (answer,) = self.apply(make_flight(item(b"d", "r2"), number=9), 9)
        self.assertIsInstance(answer, Aborted)
        self.assertEqual(self.apply(make_flight(item(b"b", "r1"), number=10), 10), [Committed(4, 1, b"did b")])
        self.assertEqual(self.resource_managers.outcome("r1"), Committed(4, 1, b"did b"))

    def test_each_request_number_keeps_its_own_digest_after_earlier_ones_are_dropped(self) -> None:
        batch = (Label(4, "ledger", "client", 1),)
        self.apply(flight(items=(b"1", b"2", b"3", b"4"), labels=batch), 1)
        self.apply(make_flight((b"5", Label(1, "ledger", "client", 5, done=2)), number=2), 2)
        for number, payload in ((3, b"3"), (4, b"4"), (5, b"5")):
            right, wrong = ((each, label_of_one("ledger", f"client#{number}")) for each in (payload, b"2"))
            answers = self.apply(make_flight(right, wrong, number=number), number)
            self.assertEqual([type(answer) for answer in answers], [Committed, Aborted])

    def test_duplicate_is_not_voted_on(self) -> None:
        self.apply(make_flight(item(b"a", "r1")), 4)
        self.take_calls()
        again = make_flight(item(b"a", "r1"), number=2)
        self.prepare(again)
        self.assertEqual((self.votes, self.take_calls()), ([()], []))
        self.assertEqual(self.apply(again, 5), [Committed(4, 0, b"did a")])
        self.assertEqual(self.take_calls(), [])

    def test_duplicate_prepared_before_the_original_committed_is_aborted(self) -> None:
        first, second = make_flight(item(b"a", "r1")), make_flight(item(b"a", "r1"), number=2)
        self.prepare(first)
        self.prepare(second)
        self.take_calls()
        self.apply(first, 4)
        self.assertEqual(self.apply(second, 5), [Committed(4, 0, b"did a")])
        self.assertEqual(self.take_calls(), [("commit", b"a"), ("abort", b"a")])

    def test_request_in_a_fenced_flight_is_not_remembered(self) -> None:
        self.apply(make_flight(item(b"a", "r1")), 4, skipped=True)
        self.assertIsNone(self.resource_managers.outcome("r1"))
        self.assertEqual(self.apply(make_flight(item(b"a", "r1"), number=2), 5), [Committed(5, 0, b"did a")])

    def test_least_recently_used_request_id_is_evicted(self) -> None:
        self.resource_managers = ResourceManagers([self.ledger], dedup_limits=DedupLimits(results=3))
        for number, name in enumerate(("r1", "r2", "r3", "r1"), 1):
            self.apply(make_flight(item(b"a", name), number=number), number)
        self.assertEqual([self.resource_managers.outcome(f"r{k}") is None for k in (1, 2, 3)], [False] * 3)
        self.apply(make_flight(item(b"a", "r4"), number=5), 5)
        forgotten = [self.resource_managers.outcome(f"r{k}") is None for k in (1, 2, 3, 4)]
        self.assertEqual(forgotten, [False, True, False, False])
        self.take_calls()
        self.assertEqual(self.apply(make_flight(item(b"a", "r2"), number=6), 6), [Committed(6, 0, b"did a")])

    def test_duplicate_is_not_evicted_in_the_middle_of_an_entry(self) -> None:
        """Otherwise it would be both aborted and applied."""
        self.resource_managers = ResourceManagers([self.ledger], dedup_limits=DedupLimits(results=2))
        repeat = make_flight(item(b"x", "r3"), item(b"a", "r1"), number=9)
        self.prepare(repeat)
        for number in (1, 2):
            self.apply(make_flight(item(b"a", f"r{number}"), number=number), number)
        self.take_calls()
        self.assertEqual(self.apply(repeat, 3), [Committed(3, 0, b"did x"), Committed(1, 0, b"did a")])
        self.assertEqual(self.take_calls(), [("abort", b"a"), ("commit", b"x")])
        self.assertEqual([self.resource_managers.outcome(f"r{k}") is None for k in (1, 2, 3)], [False, True, False])


def _same(answer: Any) -> Any:
    return answer


@attrs.frozen
class VotedItem:
    """A transaction of a flight, with the manager's vote on it and whether that vote is late."""

    yes: bool
    late: bool
    request_id: str | None


cases = st.builds(VotedItem, st.booleans(), st.booleans(), st.sampled_from([None, None, "r1", "r2", "r3"]))
decisions = st.sampled_from(["all", "accepted", "some", "release", "dead"])


class SettlementPropertyTests(unittest.TestCase):
    """Check invariant 18 for any order of proposals, votes and decisions."""

    @examples(150)
    @given(
        st.lists(st.tuples(st.lists(cases, min_size=1, max_size=4), decisions, st.booleans()), max_size=6), st.randoms()
    )
    def test_each_yes_ends_in_one_commit_or_abort_and_no_refusal_is_aborted(
        self, flights: list[tuple[list[VotedItem], str, bool]], random: Any
    ) -> None:
        ledger = Ledger()
        resource_managers = ResourceManagers([ledger], dedup_limits=DedupLimits(results=2))
        late: list[tuple[Deferred[bool], bool]] = []
        waiting: list[tuple[Flight, list[VotedItem], str]] = []
        answers: dict[bytes, bool] = {}

        def decide() -> None:
            what, its_cases, decision = waiting.pop(random.randrange(len(waiting)))
            offsets = [offset for offset, case in enumerate(its_cases) if case.yes or decision == "all"]
            if decision == "some":
                offsets = offsets[::2]
            if decision == "release" or not offsets:
                resource_managers.release(what.id)
            else:
                seq = what.id.number
                resource_managers.apply(Entry(seq, 1, flight=accepted_part(what, tuple(offsets))), decision == "dead")

        for number, (its_cases, decision, at_once) in enumerate(flights, 1):
            items = []
            for offset, case in enumerate(its_cases):
                payload = b"%d.%d" % (number, offset)
                answers[payload] = case.yes
                answer: Deferred[bool] = Deferred()
                ledger.answers[payload] = partial(_same, answer if case.late else case.yes)
                if case.late:
                    late.append((answer, case.yes))
                items.append(item(payload, case.request_id))
            waiting.append((make_flight(*items, number=number), its_cases, decision))
            resource_managers.prepare(waiting[-1][0], lambda refused: None)
            while late and random.random() < 0.5:
                answer, yes = late.pop(random.randrange(len(late)))
                answer.callback(yes)
            while at_once and waiting:
                decide()
        while waiting:
            decide()
        for answer, yes in late:
            answer.callback(yes)
        self.assert_balance(ledger, answers)

    def assert_balance(self, ledger: Ledger, answers: dict[bytes, bool]) -> None:
        """Assert that each transaction has the number of commits and aborts that its vote requires."""
        prepared = {payload for what, payload in ledger.told if what == "prepare"}
        for payload, yes in answers.items():
            commits = ledger.told.count(("commit", payload))
            aborts = ledger.told.count(("abort", payload))
            self.assertLessEqual(commits, 1)
            if payload in prepared and yes:
                self.assertEqual(commits + aborts, 1, payload)
            else:
                self.assertEqual(aborts, 0, payload)
