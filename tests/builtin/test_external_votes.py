"""A node never votes yes on two transactions that exclude each other, whatever happens to its external instances."""

import json
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import maybeDeferred
from twisted.trial import unittest

from txvbcast.builtin.external import work as external_work
from txvbcast.builtin.external.manager import READY_BACKLOG_MAX, SNAPSHOT_RESPONSES, ExternalManager
from txvbcast.client.external_manager import ExternalManagerRunner
from txvbcast.interfaces import Refused, Tx, is_veto
from txvbcast.node.manager_kinds import Abstention
from txvbcast.wire.client_messages import CastVotes, Work
from txvbcast.wire.external_messages import Chunk, ExternalTx, Offer, encode_state_message
from txvbcast.wire.messages import Mode

#: The number of random runs, and of steps in each.
SEEDS, STEPS = 300, 400
TAKEN = Refused("the seat is taken")


class Seats:
    """Sells each seat once. ``prepare`` returns a function that completes the vote.

    :ivar is_lazy: whether a seat is checked and reserved when the vote completes, instead of when it begins.
    :ivar closed: the seats that this instance refuses to sell.
    """

    name = "seats"
    applied_seq = 0

    def __init__(self) -> None:
        self.is_lazy = False
        self.closed: set[bytes] = set()
        self.sold: set[bytes] = set()
        self.reserved: dict[str, bytes] = {}
        self.calls: list[str] = []

    def prepare(self, tx: Tx) -> Callable[[], object]:
        self.calls.append(f"prepare {tx.payload.decode()}")
        if self.is_lazy:
            return partial(self.reserve, tx)
        answer = self.reserve(tx)
        return lambda: answer

    def reserve(self, tx: Tx) -> bool | Refused:
        if tx.payload in {*self.sold, *self.closed, *self.reserved.values()}:
            return TAKEN
        self.reserved[tx.flight] = tx.payload
        return True

    def commit(self, tx: Tx) -> bytes:
        self.calls.append(f"commit {tx.payload.decode()}")
        self.reserved.pop(tx.flight, None)
        self.sold.add(tx.payload)
        return b""

    def abort(self, tx: Tx) -> None:
        self.calls.append(f"abort {tx.payload.decode()}")
        del self.reserved[tx.flight]

    def snapshot(self) -> bytes:
        raise NotImplementedError("see Node.compact")

    def restore(self, state: bytes, seq: int) -> None:
        self.sold = {seat.encode() for seat in json.loads(state)}


@attrs.define(eq=False)
class Sale:
    """A transaction, and the node's vote on it, which is None until it is cast."""

    tx: Tx
    vote: object = None
    is_released: bool = False
    is_default: bool = False

    @property
    def is_accepted(self) -> bool:
        return self.vote is True or isinstance(self.vote, Abstention)


class Node:
    """Calls the node's side of the manager as the vote collector and the applier do."""

    def __init__(self, waits: bool = True) -> None:
        self.manager = ExternalManager("seats", waits=waits)
        self.applied = self.flights = 0
        self.sold: list[str] = []
        self.on_accepted: Callable[[Sale], None] = lambda sale: None

    def sale(self, seat: str) -> Sale:
        self.flights += 1
        return Sale(Tx("seats", seat.encode(), Mode.TWO_PHASE, f"1.1.{self.flights}", 0))

    def ask(self, seat: str) -> Sale:
        sale = self.sale(seat)
        maybeDeferred(self.manager.prepare, sale.tx).addCallback(self.on_vote, sale)
        return sale

    def ask_by_default(self, seat: str, asks_guests: bool = False) -> Sale:
        sale = attrs.evolve(self.sale(seat), is_default=True)
        maybeDeferred(self.manager.prepare_or_abstain, sale.tx, asks_guests).addCallback(self.on_vote, sale)
        return sale

    def on_vote(self, vote: object, sale: Sale) -> None:
        sale.vote = vote
        if sale.is_released:
            self.release(sale)
        elif sale.is_accepted:
            self.on_accepted(sale)

    def release(self, sale: Sale) -> None:
        sale.is_released = True
        if sale.is_accepted:
            self.manager.abort(sale.tx)

    def commit(self, sale: Sale) -> None:
        self.applied += 1
        self.sold.append(sale.tx.payload.decode())
        self.manager.commit(Tx("seats", sale.tx.payload, sale.tx.mode, sale.tx.flight, 0, self.applied))

    def fill(self, count: int = 3) -> None:
        """Commit transactions without a vote."""
        for _ in range(count):
            self.commit(self.sale("other"))

    def install(self, sale: Sale) -> None:
        """Learn of a commit through another node's snapshot."""
        self.fill()
        self.applied += 1
        self.sold.append(sale.tx.payload.decode())
        row = ExternalTx(sale.tx.flight, 0, sale.tx.mode, sale.tx.payload, None, self.applied)
        self.manager.restore_rows(dict(self.manager.all_rows()) | {f"{row.seq:016x}.{0:08x}": row}, self.applied)
        self.release(sale)

    def compact(self) -> None:
        """Replace the outbox by an instance's snapshot of two chunks."""
        self.fill(1)
        state, seq = json.dumps(self.sold).encode(), self.applied
        for message in Offer("me", 0), Chunk("me", 0, seq, state[:1], False), Chunk("me", 1, seq, state[1:], True):
            self.applied += 1
            self.manager.state.commit(Tx("", encode_state_message(message), Mode.BROADCAST, "", 0, self.applied))
        self.fill(1)


class Instance:
    """The real client logic, with each of its steps under the test's control."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registration: Any = None
        self.is_guest = False
        self.restart()

    def restart(self) -> None:
        self.disconnect()
        self.seats = Seats()
        self.runner = ExternalManagerRunner(self.seats)
        self.preparing: list[tuple[Tx, Any]] = []
        self.ballots: list[CastVotes] = []

    def disconnect(self) -> None:
        if self.registration is not None:
            self.node.manager.leave(self.registration, self)
        self.registration = None

    def visit_other_node(self) -> None:
        self.disconnect()
        self.runner.take(Work(1, "another node's", 0))

    def fetch(self) -> Work | None:
        query = msgspec.structs.replace(self.runner.question, guest=self.is_guest)
        self.registration = self.node.manager.register(query.life, self, self.is_guest)
        return self.node.manager.work(self.registration, query, self.node.applied)

    def poll(self) -> bool:
        if work := self.fetch():
            self.begin(self.runner.take(work))
        return work is not None

    def begin(self, asked: list[Tx]) -> None:
        for tx in asked:
            self.preparing.append((tx, self.runner.ask(tx)))
            if self.preparing[-1][1] is True:
                self.finish(-1)

    def finish(self, position: int = 0) -> None:
        """Complete one call of ``prepare``."""
        tx, answer = self.preparing.pop(position)
        if vote := self.runner.vote(tx, answer is True or answer()):
            self.ballots.append(self.runner.ballot([vote]))
        self.begin(self.runner.take_ready())

    def send(self) -> None:
        while self.ballots:
            ballot = self.ballots.pop(0)
            self.node.manager.cast(ballot.life, ballot.votes)

    def run(self) -> bool:
        """Work until nothing is left to do. Return whether there was anything."""
        rounds = 0
        while self.poll() or self.preparing or self.ballots:
            rounds += 1
            assert rounds < 1000, "the node keeps sending work"
            while self.preparing:
                self.finish()
            self.send()
        return rounds > 0


class VotesCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(external_work, "WORK_BYTES", 1)  # one entry or chunk per response
        self.node = Node()
        self.instance = Instance(self.node)

    def promised(self, seat: str) -> Sale:
        """Return a sale for which the node has voted yes."""
        sale = self.node.ask(seat)
        self.instance.run()
        self.assertIs(sale.vote, True)
        return sale

    def assert_vote(self, sale: Sale, expected: object) -> None:
        self.instance.run()
        self.assertEqual(sale.vote, expected)


class VetoTests(VotesCase):
    def test_only_the_managers_own_final_refusal_reaches_the_node_as_a_veto(self) -> None:
        runner = self.instance.runner
        with self.assertLogs("txvbcast.client.external_manager"):
            failed = runner.on_failed(OSError("disk full"))
        answers = False, Refused("sold"), Refused("locked", retry=True), None, failed
        sales = [self.node.ask(str(seat)) for seat in range(len(answers))]
        while work := self.instance.fetch():
            for tx in runner.take(work):
                ballot = runner.ballot([runner.vote(tx, answers[int(tx.payload)])])
                self.node.manager.cast(ballot.life, ballot.votes)
        self.assertEqual([isinstance(each.vote, Refused) for each in sales], [True] * len(answers))
        self.assertEqual([is_veto(each.vote) for each in sales], [True, True, False, False, False])


class CatchUpTests(VotesCase):
    def test_vote_request_follows_every_page_of_the_outbox(self) -> None:
        self.node.fill()
        self.node.commit(self.node.sale("a"))
        self.assert_vote(self.node.ask("a"), TAKEN)

    def test_vote_request_follows_the_snapshot_and_the_entries_after_it(self) -> None:
        self.node.compact()
        self.node.commit(self.node.sale("a"))
        self.assert_vote(self.node.ask("a"), TAKEN)

    def test_instance_that_always_lags_still_votes(self) -> None:
        self.node.fill(3)
        self.node.ask("a")
        for _ in range(3):
            self.instance.poll()
            self.node.fill(2)
        self.assertIn("prepare a", self.instance.seats.calls)

    def test_vote_request_waits_for_a_partly_applied_entry(self) -> None:
        first, rival = self.promised("a"), self.node.ask("a")
        self.instance.restart()
        self.node.commit(first)
        self.node.applied -= 1
        self.assert_vote(rival, None)
        self.node.applied += 1
        self.assert_vote(rival, TAKEN)

    def test_sale_in_an_installed_snapshot_excludes_a_rival_that_is_being_prepared(self) -> None:
        self.instance.seats.is_lazy = True
        first, rival = self.promised("a"), self.node.ask("a")
        self.instance.poll()
        self.node.install(first)
        self.assert_vote(rival, TAKEN)


class ReplayTests(VotesCase):
    def test_restarted_instance_prepares_the_undecided_transactions_first_and_in_order(self) -> None:
        for seat in "abc":
            self.promised(seat)
        self.instance.restart()
        self.assert_vote(self.node.ask("b"), TAKEN)
        self.assertEqual(self.instance.seats.calls, [f"prepare {seat}" for seat in "abcb"])

    def test_instance_that_needed_a_snapshot_prepares_again(self) -> None:
        self.promised("a")
        self.node.compact()
        self.assert_vote(self.node.ask("a"), TAKEN)

    def test_guest_prepares_only_when_it_becomes_a_voter(self) -> None:
        self.promised("a")
        self.instance.restart()
        self.instance.is_guest = True
        rival = self.node.ask("a")
        self.assert_vote(rival, None)
        self.assertEqual(self.instance.seats.calls, [])
        self.instance.is_guest = False
        self.assert_vote(rival, TAKEN)

    def test_reconnected_instance_keeps_what_it_has_prepared(self) -> None:
        self.promised("a")
        second = self.node.ask("b")
        self.instance.poll()
        self.instance.disconnect()
        self.assert_vote(second, True)
        self.assertEqual(self.instance.seats.calls, ["prepare a", "prepare b"])

    def test_instance_that_refuses_a_replay_votes_only_after_the_decision(self) -> None:
        for seat, decide, expected in ("a", self.node.commit, TAKEN), ("b", self.node.release, True):
            first = self.promised(seat)
            self.instance.restart()
            self.instance.seats.closed.add(seat.encode())
            self.instance.run()
            self.instance.seats.closed.clear()
            rival = self.node.ask(seat)
            self.assert_vote(rival, None)
            decide(first)
            self.assert_vote(rival, expected)

    def test_neither_a_rival_nor_the_decision_overtakes_a_slow_replay(self) -> None:
        for seat, decide, expected in ("a", self.node.commit, TAKEN), ("b", self.node.release, True):
            first = self.promised(seat)
            self.instance.restart()
            self.instance.poll()
            rival = self.node.ask(seat)
            self.assertIsNone(self.instance.fetch())
            decide(first)
            self.assertIsNone(self.instance.fetch())
            self.assert_vote(rival, expected)

    def test_response_to_a_replay_wakes_the_poll(self) -> None:
        first, woken = self.promised("a"), []
        self.instance.restart()
        self.instance.poll()
        self.node.commit(first)
        self.node.manager.subscribe(lambda: woken.append(True))
        self.instance.finish()
        self.instance.send()
        self.assertTrue(woken)


class OutdatedYesTests(VotesCase):
    def sell_through_another_instance(self, other: Instance) -> None:
        """Let ``other`` vote for a second sale of the seat, and leave without voting on the first."""
        self.instance.disconnect()
        other.seats.is_lazy = True
        rival = self.node.ask("a")
        other.poll()
        other.finish(-1)
        other.send()
        other.disconnect()
        self.assertIs(rival.vote, True)
        self.node.commit(rival)

    def test_yes_of_an_instance_that_has_left_does_not_count(self) -> None:
        other = Instance(self.node)
        other.run()
        first = self.node.ask("a")
        self.instance.run()
        self.sell_through_another_instance(other)
        self.assertIsNone(first.vote)
        self.assert_vote(first, TAKEN)

    def test_prepare_that_began_before_a_missed_sale_is_repeated(self) -> None:
        first = self.node.ask("a")
        self.instance.poll()
        self.sell_through_another_instance(Instance(self.node))
        self.assert_vote(first, TAKEN)
        self.assertEqual(self.instance.seats.reserved, {})


class SecondAttemptTests(VotesCase):
    def test_released_vote_is_answered_and_aborted_before_the_second_attempt(self) -> None:
        first = self.node.ask("a")
        self.node.release(first)
        self.instance.poll()
        self.instance.finish()
        self.instance.send()
        self.assertIs(first.vote, True)
        self.assert_vote(self.node.ask("a"), True)

    def test_only_the_second_attempt_waits_for_an_abandoned_prepare(self) -> None:
        first = self.promised("a")
        self.instance.restart()
        self.instance.poll()
        self.instance.visit_other_node()
        self.node.release(first)
        second, _ = self.node.ask("a"), self.node.ask("b")
        self.assert_vote(second, True)
        self.assertEqual(self.instance.seats.calls, ["prepare a", "prepare b", "abort a", "prepare a"])

    def test_vote_is_answered_if_the_transaction_commits_without_it(self) -> None:
        sale = self.node.ask("a")
        self.node.commit(sale)
        self.assertIsInstance(sale.vote, Refused)

    def test_reused_flight_id_does_not_inherit_the_pending_vote(self) -> None:
        first = self.node.ask("a")
        self.instance.poll()
        self.node.release(first)
        self.node.flights -= 1
        second = self.node.ask("b")
        self.assert_vote(first, True)
        self.assertIsInstance(second.vote, Refused)


class DefaultVoteTests(VotesCase):
    def assert_abstains(self, sale: Sale) -> None:
        self.assertIsInstance(sale.vote, Abstention)

    def accept_offer(self) -> None:
        payload = encode_state_message(Offer("upload", 0))
        self.node.manager.on_upload_message(self.instance.registration, payload)
        self.node.applied += 1
        self.node.manager.state.commit(Tx("", payload, Mode.BROADCAST, "", 0, self.node.applied))

    def test_instance_with_a_backlog_casts_only_required_votes(self) -> None:
        self.node.fill()
        self.instance.poll()
        self.assert_abstains(self.node.ask_by_default("a"))
        self.assert_vote(self.node.ask("b"), True)
        self.assert_vote(self.node.ask_by_default("c"), True)

    def test_instance_that_keeps_up_with_steady_load_begins_to_vote(self) -> None:
        self.patch(external_work, "WORK_BYTES", 1 << 20)
        for count, is_ready in (1, False), (READY_BACKLOG_MAX + 1, False), (READY_BACKLOG_MAX, True):
            self.node.fill(count)
            self.instance.poll()
            self.assertEqual(self.instance.registration.is_ready, is_ready)

    def test_instance_that_lags_after_it_has_reached_the_end_keeps_its_veto(self) -> None:
        self.instance.run()
        self.node.fill(2 * READY_BACKLOG_MAX)
        self.node.commit(self.node.sale("a"))
        self.instance.poll()
        self.assert_vote(self.node.ask_by_default("a"), TAKEN)

    def test_snapshot_ends_the_wait_for_default_votes_but_not_for_required_ones(self) -> None:
        self.node.fill()
        self.instance.run()
        default, required = self.node.ask_by_default("a"), self.node.ask("b")
        self.accept_offer()
        self.assert_abstains(default)
        self.assertIsNone(required.vote)
        for _ in range(SNAPSHOT_RESPONSES):
            self.assertTrue(self.instance.poll())
        self.assertFalse(self.instance.registration.is_ready)
        self.assert_vote(required, True)
        self.assert_vote(self.node.ask_by_default("c"), True)

    def test_guest_first_prepares_what_its_node_has_accepted_without_it(self) -> None:
        self.instance.is_guest = True
        self.instance.run()
        self.assert_abstains(self.node.ask_by_default("a"))
        self.assert_vote(self.node.ask_by_default("a", asks_guests=True), TAKEN)

    def test_guest_is_not_asked_beside_an_instance_at_home(self) -> None:
        guest = Instance(self.node)
        guest.is_guest = True
        guest.run()
        self.instance.run()
        self.assert_vote(self.node.ask_by_default("a", asks_guests=True), True)

    def test_node_abstains_if_its_instance_leaves_before_it_has_voted(self) -> None:
        self.instance.run()
        sale = self.node.ask_by_default("a")
        self.instance.disconnect()
        self.assert_abstains(sale)

    def assert_retried(self, sale: Sale) -> None:
        self.assertEqual((sale.vote.retry, is_veto(sale.vote)), (True, False))

    def test_node_does_not_abstain_until_what_its_lost_instance_has_confirmed_is_decided(self) -> None:
        for decide in self.node.commit, self.node.release:
            self.instance.run()
            self.assert_vote(first := self.node.ask_by_default(decide.__name__), True)
            pending = self.node.ask_by_default("b")
            self.instance.restart()
            self.assert_retried(pending)
            self.assert_retried(self.node.ask_by_default("b"))
            decide(first)
            self.assert_abstains(later := self.node.ask_by_default("b"))
            self.node.release(later)

    def test_confirmation_counts_after_its_instance_has_released_it(self) -> None:
        self.instance.run()
        self.assert_vote(self.node.ask_by_default("a"), True)
        self.node.manager.votes.excuse(self.instance.registration)
        self.node.manager.votes.renew(self.instance.registration)
        self.assert_retried(self.node.ask_by_default("a"))

    def test_guest_that_is_voting_also_sees_other_proposals_but_does_not_confirm_them(self) -> None:
        self.instance.is_guest = True
        self.instance.run()
        first = self.node.ask_by_default("a", asks_guests=True)
        rival, other = self.node.ask_by_default("a"), self.node.ask_by_default("b")
        self.assert_vote(first, True)
        self.assert_vote(rival, TAKEN)
        self.assert_abstains(other)
        self.node.commit(first)
        self.assert_abstains(self.node.ask_by_default("c"))

    def overtake_slow_guest(self) -> tuple[Sale, Sale]:
        """Return a sale that a guest has accepted, and a rival on which the node abstains before that vote arrives."""
        self.instance.is_guest = True
        self.instance.run()
        self.instance.registration.is_slow = True
        first = self.node.ask_by_default("a", asks_guests=True)
        self.instance.poll()
        self.instance.finish()
        self.assert_abstains(rival := self.node.ask_by_default("a"))
        return first, rival

    def test_yes_waits_for_the_decision_on_a_rival_that_the_instance_has_missed(self) -> None:
        for is_committed in False, True:
            self.setUp()
            first, rival = self.overtake_slow_guest()
            self.instance.send()
            self.assertIsNone(first.vote)
            if is_committed:
                self.node.commit(rival)
                self.assert_retried(first)
            else:
                self.node.release(rival)
                self.assertIs(first.vote, True)

    def test_yes_does_not_count_after_the_commit_of_a_rival_that_the_instance_has_missed(self) -> None:
        first, rival = self.overtake_slow_guest()
        self.node.commit(rival)
        self.instance.send()
        self.assert_retried(first)

    def test_yes_counts_after_the_abort_of_a_rival_that_the_instance_has_missed(self) -> None:
        first, rival = self.overtake_slow_guest()
        self.node.release(rival)
        self.assert_vote(first, True)

    def test_abstention_does_not_repeat_a_required_vote(self) -> None:
        self.node.fill()
        self.instance.poll()
        required = self.node.ask("a")
        self.node.commit(self.node.ask_by_default("b"))
        self.assert_abstains(self.node.ask_by_default("c"))
        self.assert_vote(required, True)


class World:
    """A node with up to three instances, and rivals for a few seats at a time."""

    def __init__(self, seed: int, has_default_votes: bool = False) -> None:
        self.has_default_votes = has_default_votes
        self.random = Random(seed)
        self.node = Node(waits=self.random.random() < 0.8)
        self.instances = [Instance(self.node) for _ in range(self.random.randint(1, 3))]
        self.problems: list[str] = []
        self.sales: list[Sale] = []
        self.undecided: list[Sale] = []
        self.committed: list[Sale] = []
        self.node.on_accepted = self.check_rivals

    def draw_seat(self) -> str:
        return str(len(self.committed) + self.random.randrange(-1, 2))

    def check_rivals(self, sale: Sale) -> None:
        """Check that the node may accept a sale if other nodes' instances confirm all that it abstains on."""
        for rival in (*self.committed, *self.undecided):
            if rival is not sale and rival.is_accepted and rival.tx.payload == sale.tx.payload:
                # A rival that precedes a required vote meets it at the node that confirms the rival.
                is_missed = sale.vote is True and sale.is_default
                if is_missed or (rival.vote is True and rival in self.undecided):
                    self.problems.append(f"{sale} was accepted beside {rival}")

    def ask(self) -> None:
        if len(self.undecided) < 4:
            self.sales.append(self.node.ask(self.draw_seat()))
            self.undecided.append(self.sales[-1])

    def ask_by_default(self) -> None:
        if len(self.undecided) < 4:
            self.sales.append(self.node.ask_by_default(self.draw_seat(), self.random.random() < 0.5))
            self.undecided.append(self.sales[-1])

    def excuse(self, instance: Instance) -> None:
        if instance.registration is not None:
            self.node.manager.votes.excuse(instance.registration)
            instance.registration.is_slow = self.random.random() < 0.5

    def decide(self) -> None:
        for sale in self.random.sample(self.undecided, min(1, len(self.undecided))):
            if sale.vote is None and self.random.random() < 0.9:
                return
            self.undecided.remove(sale)
            if sale.is_accepted and self.random.random() < 0.7:
                self.committed.append(sale)
                (self.node.commit if self.random.random() < 0.8 else self.node.install)(sale)
            else:
                self.node.release(sale)

    def work(self, instance: Instance) -> None:
        instance.seats.is_lazy = self.random.random() < 0.5
        instance.seats.closed = {sale.tx.payload for sale in self.undecided if self.random.random() < 0.05}
        if instance.preparing and self.random.random() < 0.4:
            instance.finish(self.random.randrange(len(instance.preparing)))
        elif instance.registration is not None or self.random.random() < 0.1:
            self.random.choice((instance.poll, instance.poll, instance.send))()

    def disturb(self, instance: Instance) -> None:
        faults = instance.restart, instance.visit_other_node, instance.fetch, instance.ballots.clear, instance.send
        self.random.choice(faults)()
        instance.is_guest = self.random.random() < (0.5 if self.has_default_votes else 0.1)
        instance.disconnect()

    def check(self) -> None:
        seats = [sale.tx.payload for sale in (*self.committed, *self.undecided) if sale.vote is True]
        assert len(seats) == len(set(seats)), f"a seat was promised twice: {seats}"
        assert not self.problems, self.problems

    def run(self) -> None:
        actions = {self.ask: 4.0, self.decide: 4.0, self.node.fill: 0.3, self.node.compact: 0.3}
        for instance in self.instances:
            actions |= {partial(self.work, instance): 30.0, partial(self.disturb, instance): 1.5}
        if self.has_default_votes:
            actions |= {self.ask_by_default: 3.0} | {partial(self.excuse, each): 1.0 for each in self.instances}
        for action in self.random.choices(list(actions), list(actions.values()), k=STEPS):
            action()
            self.check()
        for sale in self.undecided:
            self.node.release(sale)
        for instance in self.instances:
            instance.is_guest = False
        while any(instance.run() for instance in self.instances):
            pass
        assert all(sale.vote is not None for sale in self.sales), "a vote was never answered"
        for instance in self.instances:
            assert instance.seats.sold == {seat.encode() for seat in self.node.sold}
            assert not instance.seats.reserved


class ModelTests(VotesCase):
    def test_no_seat_is_promised_twice_and_every_vote_ends(self) -> None:
        committed = 0
        for seed in range(2 * SEEDS):
            self.patch(external_work, "WORK_BYTES", 1 if seed % 2 else 2000)
            world = World(seed % SEEDS, has_default_votes=seed >= SEEDS)
            try:
                world.run()
            except BaseException as error:
                error.add_note(f"seed {seed}")
                raise
            committed += len(world.committed)
        self.assertGreater(committed, SEEDS)
