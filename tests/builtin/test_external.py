"""Tests of external resource managers, with the real client and node sides over a lossy connection."""

import json
from collections.abc import Iterator
from itertools import count
from random import Random
from typing import Any

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.task import Clock
from twisted.trial import unittest
from zope.interface import implementer

from tests.cluster.ledger import flight_with, item
from tests.core.samples import entry
from txvbcast.builtin import loader
from txvbcast.builtin.external import votes as external_votes
from txvbcast.builtin.external import work as external_work
from txvbcast.builtin.external.grace import GRACE_S, ReturnGrace
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.client.external_manager import ExternalManagerRunner, SnapshotUploader
from txvbcast.client.recipes import SubmitStep
from txvbcast.config import PluginConfig
from txvbcast.core.base.states import OwnState
from txvbcast.errors import Aborted, Committed, ConfigError
from txvbcast.interfaces import BuiltinRefusal, IResourceManager, Refused, Tx
from txvbcast.node.event_log import EventLog
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.wire.client_messages import AskWork, ProgramVote, Work
from txvbcast.wire.external_messages import Chunk, decode_state_message, state_manager
from txvbcast.wire.messages import Flight, Mode, Refusal
from txvbcast.wire.problems import FailureCode

#: The number of random runs, and of steps in each.
SEEDS, STEPS = 100, 300
#: About ten transactions.
KEEP_BYTES = 3000


@implementer(IResourceManager)
class Journal:
    """A resource manager that checks that each transaction is applied once, in order, and prepared at most once."""

    name = "journal"

    def __init__(self) -> None:
        self.applied_seq = 0
        self.applied: list[list[int]] = []
        self.prepared: set[tuple[str, int]] = set()
        self.asked_twice: set[tuple[str, int]] = set()

    def prepare(self, tx: Tx) -> bool | Refused:
        """Refuse the payload ``odd``, and prepare any other."""
        if tx.payload == b"odd":
            return Refused("it is odd")
        self.asked_twice |= {(tx.flight, tx.index)} & self.prepared
        self.prepared.add((tx.flight, tx.index))
        return True

    def commit(self, tx: Tx) -> bytes:
        """Record the transaction's position in the log."""
        position = [tx.seq, tx.index]
        assert not self.applied or position > self.applied[-1], tx
        self.prepared.discard((tx.flight, tx.index))
        self.applied.append(position)
        return b"this result is discarded"

    def abort(self, tx: Tx) -> None:
        """Release a transaction, which must have been prepared."""
        self.prepared.remove((tx.flight, tx.index))

    def snapshot(self) -> bytes:
        return json.dumps(self.applied).encode()

    def restore(self, state: bytes, seq: int) -> None:
        self.applied = json.loads(state)


class Node:
    """The node's side of the external resource manager, with its stored rows."""

    def __init__(self, waits: bool) -> None:
        self.manager = ExternalManager("journal", KEEP_BYTES, waits)
        self.resource_managers = ResourceManagers([self.manager, self.manager.state])
        self.rows: tuple[dict[str, Any], dict[str, Any]] = ({}, {})

    def write(self) -> None:
        """Store the rows that have changed."""
        for rows, manager in zip(self.rows, (self.manager, self.manager.state), strict=True):
            for key, row in manager.changed_rows().items():
                if row is None:
                    rows.pop(key, None)
                else:
                    rows[key] = row


class ExternalClient:
    """A client that serves the resource manager over an unreliable connection."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.journal = Journal()
        self.serving = ExternalManagerRunner(self.journal)
        self.uploader = SnapshotUploader(self.serving, lambda: 200)
        self.registration: Any = None
        self.node = world.random.choice(world.nodes)
        self.answers: list[tuple[Tx, Any]] = []  # votes that the manager has not returned yet
        self.votes: list[Any] = []  # votes in transit
        self.upload: Iterator[Any] = iter(())

    def disconnect(self) -> None:
        """Drop the connection, and pick a random node for the next one."""
        if self.registration is not None:
            self.node.manager.leave(self.registration, self)
        self.registration = None
        self.node = self.world.random.choice(self.world.nodes)

    def restart(self) -> None:
        """Restart the client with only its durable data."""
        self.disconnect()
        self.answers.clear()
        self.votes.clear()
        self.upload = iter(())
        self.journal.prepared.clear()
        self.journal.applied_seq = self.journal.applied[-1][0] if self.journal.applied else 0
        self.serving = ExternalManagerRunner(self.journal)
        self.uploader = SnapshotUploader(self.serving, lambda: 200)

    def ask(self) -> bool:
        """Fetch work and do it. Return whether there was any."""
        question, manager = self.serving.question, self.node.manager
        if question.applied > self.world.seq:
            raise AssertionError(question)
        if self.registration is None or self.registration.life != question.life:
            self.registration = manager.register(question.life, self)
        work = manager.work(self.registration, question, self.world.seq)
        if work is None:
            return False
        if self.world.is_safe or self.world.random.random() < 0.8:  # otherwise the connection drops
            self.answers += [(tx, self.serving.ask(tx)) for tx in self.serving.take(work)]
            if upload := self.uploader.on_work(work):
                self.upload = self.submit(upload)
        else:
            self.disconnect()
        return True

    def answer(self) -> None:
        """Complete the manager's pending votes."""
        answers, self.answers = self.answers, []
        self.votes += [self.serving.vote(tx, answer) for tx, answer in answers]
        self.answers += [(tx, self.serving.ask(tx)) for tx in self.serving.take_ready()]

    def vote(self) -> None:
        """Deliver the votes in transit, which may have been meant for another node."""
        votes, self.votes = [vote for vote in self.votes if vote is not None], []
        if votes:
            ballot = self.serving.ballot(votes)
            self.node.manager.cast(ballot.life, ballot.votes)

    def submit(self, flow: Any) -> Iterator[Any]:
        """Run a flow that submits transactions, yielding after each one so that other steps can interleave."""
        answer = None
        while True:
            try:
                wanted = flow.send(answer)
            except StopIteration as done:
                return done.value
            assert isinstance(wanted, SubmitStep)
            answer = Committed(1, 0, self.world.apply(flight_with(0, item(wanted.payload, rm=wanted.rm))))
            yield


class World:
    """Two nodes that share a log, and three clients."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.is_safe = False
        waits = self.random.random() < 0.5
        self.nodes = [Node(waits) for _ in range(2)]
        self.seq = self.flights = 0
        self.positions: list[list[int]] = []
        self.open: dict[int, tuple[Flight, list[tuple[Refusal, ...]]]] = {}
        self.clients = [ExternalClient(self) for _ in range(3)]

    def apply(self, flight: Flight) -> bytes:
        """Apply a flight as the next log entry, and return its first result."""
        self.seq += 1
        done = [node.resource_managers.apply(entry(self.seq, flight), skipped=False) for node in self.nodes]
        assert done[0] == done[1]
        if flight.labels[0].rm == "journal":
            self.positions += [[self.seq, index] for index in range(len(flight.items))]
        return done[0].results[0]

    def make(self, *payloads: bytes, mode: Mode = Mode.BROADCAST) -> Flight:
        """Return a new flight with these payloads."""
        self.flights += 1
        return flight_with(self.flights, *(item(payload, rm="journal") for payload in payloads), mode=mode)

    def submit(self) -> None:
        """Commit transactions in broadcast mode, without a vote."""
        self.apply(self.make(*[b"even"] * self.random.choice((1, 1, 2, 5))))

    def ask(self) -> None:
        """Ask the first node's clients to vote on a new flight."""
        flight = self.make(*self.random.choices((b"even", b"odd"), (5, 1), k=2), mode=Mode.TWO_PHASE)
        refusals: list[tuple[Refusal, ...]] = []
        self.open[self.flights] = flight, refusals
        self.nodes[0].resource_managers.prepare(flight, refusals.append)

    def decide(self) -> None:
        """Commit or abort an open flight, possibly without the first node's vote."""
        if not self.open:
            return
        flight, refusals = self.open.pop(self.random.choice(list(self.open)))
        if (refusals and refusals[0]) or self.random.random() < 0.3:
            self.nodes[0].resource_managers.release(flight.id)
        else:
            self.apply(flight)

    def restart(self) -> None:
        """Restart a random node from its stored rows, which must equal those of the other node."""
        for node in self.nodes:
            node.write()
        position = self.random.randrange(2)
        old, other = self.nodes[position], self.nodes[1 - position]
        assert old.rows == other.rows
        fresh = self.nodes[position] = Node(waits=True)
        fresh.rows = (dict(old.rows[0]), dict(old.rows[1]))
        fresh.manager.restore_rows(dict(old.rows[0]), self.seq)
        fresh.manager.state.restore_rows(dict(old.rows[1]), self.seq)
        if position == 0:
            self.open.clear()
        for client in self.clients:
            if client.node is old:
                client.registration = None
                client.disconnect()

    def run(self) -> None:
        """Run random steps, then check that every client has applied the whole log."""
        actions = [self.submit, self.ask, self.decide]
        for client in self.clients:
            actions += [client.ask, client.ask, client.answer, client.vote, lambda it=client: next(it.upload, None)]
        rare = [self.restart, *(call for client in self.clients for call in (client.disconnect, client.restart))]
        for _ in range(STEPS):
            self.random.choice(actions if self.random.random() < 0.97 else rare)()
        self.is_safe = True
        while self.open:
            self.decide()
        is_busy = True
        while is_busy:
            is_busy = False
            for client in self.clients:
                is_busy |= client.ask() or bool(client.answers or client.votes)
                client.answer()
                client.vote()
        for client in self.clients:
            assert client.journal.applied == self.positions
            assert not client.journal.prepared
            assert not client.journal.asked_twice


class ServingTests(unittest.TestCase):
    def test_clients_apply_each_entry_once_and_release_reservations_despite_losses(self) -> None:
        self.patch(external_work, "WORK_BYTES", 1000)
        given = 0
        for seed in range(SEEDS):
            world = World(seed)
            try:
                world.run()
            except BaseException as error:
                error.add_note(f"seed {seed}")
                raise
            given += world.nodes[0].manager.state.seq > 0
        self.assertGreater(given, SEEDS // 2)


class UploaderTests(unittest.SynchronousTestCase):
    """An upload whose steps the test answers. Its client has applied the entries up to seq 2."""

    def setUp(self) -> None:
        self.journal = Journal()
        self.journal.applied_seq, self.journal.applied = 2, [[1, 0], [2, 0]]
        self.runner = ExternalManagerRunner(self.journal)
        self.upload = SnapshotUploader(self.runner, lambda: 1).on_work(Work(1, "life", 2, state_above=KEEP_BYTES))
        next(self.upload)

    def accept(self) -> Chunk:
        """Accept the offer or the latest chunk, and return the next chunk."""
        return decode_state_message(self.upload.send(Committed(1, 0, b"1")).payload)

    def restore(self) -> None:
        self.runner.take(Work(1, "other life", 2, state_seq=9, pieces=(b"[[9, 0]]",)))

    def finish(self, *chunks: Chunk) -> tuple[set[int], bytes]:
        """Accept the remaining chunks. Return the seqs and the data of all."""
        while not chunks[-1].is_last:
            chunks += (self.accept(),)
        return {chunk.seq for chunk in chunks}, b"".join(chunk.data for chunk in chunks)

    def test_restore_before_the_offer_is_accepted_uploads_the_restored_state(self) -> None:
        self.restore()
        self.assertEqual(self.finish(self.accept()), ({9}, b"[[9, 0]]"))

    def test_restore_between_chunks_changes_neither_their_data_nor_their_seq(self) -> None:
        first = self.accept()
        self.restore()
        self.assertEqual(self.finish(first), ({2}, b"[[1, 0], [2, 0]]"))

    def test_reverted_client_abandons_a_chunk_whose_id_it_has_used(self) -> None:
        self.accept()
        with self.assertLogs("txvbcast.client.external_manager", "WARNING"):
            self.assertRaises(StopIteration, self.upload.throw, Aborted("reused").with_code(FailureCode.ID_REUSED))


class RevertTests(unittest.SynchronousTestCase):
    """The node or the client returns to a VM snapshot, which rewinds the numbers of the instructions."""

    def setUp(self) -> None:
        self.manager = ExternalManager("journal")
        self.registration = self.manager.register("", "connection")
        self.life = self.registration.life

    def poll_after_prepare(self, flight: str, heard: int) -> tuple[bool, list[str]]:
        """Return whether the client keeps its registration, and the flights that it is asked about."""
        self.manager.prepare(Tx("journal", b"even", Mode.TWO_PHASE, flight, 0))
        work = self.manager.work(self.registration, AskWork(1, "journal", 0, self.life, heard), 0)
        self.assertIsNotNone(work)
        return work.life == self.life, [tx.flight for tx in work.asked]

    def test_client_that_has_received_more_than_the_node_has_sent_starts_over(self) -> None:
        self.assertEqual(self.poll_after_prepare("1.1.1", heard=1), (False, ["1.1.1"]))

    def test_client_that_has_forgotten_what_it_acknowledged_starts_over(self) -> None:
        self.poll_after_prepare("1.1.1", heard=0)
        self.assertEqual(self.poll_after_prepare("1.1.2", heard=1), (True, ["1.1.2"]))
        self.assertEqual(self.poll_after_prepare("1.1.3", heard=0), (False, ["1.1.1", "1.1.2", "1.1.3"]))


class HomeTests(unittest.SynchronousTestCase):
    """Who is asked to vote, and when a node refuses for lack of a client."""

    def setUp(self) -> None:
        self.manager, self.events, self.clock = ExternalManager("journal"), EventLog(), Clock()
        self.grace = ReturnGrace([self.manager.votes], self.events, self.clock, OwnState.NORMAL)
        self.clock.advance(GRACE_S)
        self.flights = count(1)

    def enter(self, state: str) -> None:
        self.events.add({"kind": "own_standing", "node_id": 1, "reason": "", "state": state}, 0.0)

    def prepare(self) -> Deferred[Any]:
        tx = Tx("journal", b"even", Mode.TWO_PHASE, f"1.1.{next(self.flights)}", 0)
        return maybeDeferred(self.manager.prepare, tx)

    def vote_yes(self, registration: Any) -> None:
        """Vote for every transaction that a client was asked about."""
        votes = [ProgramVote(each.vote.tx.flight, 0) for each in registration.instructions]
        self.manager.cast(registration.life, votes)

    def test_guest_is_not_waited_for_but_receives_commits(self) -> None:
        own, guest = self.manager.register("", "own"), self.manager.register("", "guest", is_guest=True)
        vote = self.prepare()
        self.vote_yes(own)
        self.assertIs(self.successResultOf(vote), True)
        self.manager.commit(Tx("journal", b"even", Mode.TWO_PHASE, "1.1.1", 0, 5))
        work = self.manager.work(guest, AskWork(1, "journal", 0, guest=True), 5)
        self.assertEqual((work.asked, len(work.performed)), ((), 1))
        self.assertEqual((self.manager.to_json()["connected"], self.manager.to_json()["guests"]), (2, 1))

    def test_guest_does_not_stand_in_for_the_nodes_own_client(self) -> None:
        guest = self.manager.register("", "guest", is_guest=True)
        self.assertIn("have another node as their home", self.successResultOf(self.prepare()).reason)
        self.manager.register(guest.life, "guest", is_guest=False)
        vote = self.prepare()
        self.vote_yes(guest)
        self.assertIs(self.successResultOf(vote), True)

    def test_guests_stand_in_and_veto_if_the_option_lets_them_vote(self) -> None:
        self.manager = loader.load(PluginConfig(name="journal", plugin="program", options={"guests": "vote"}))
        guest = self.manager.register("", "guest", is_guest=True)
        vote = self.prepare()
        self.vote_yes(guest)
        self.assertIs(self.successResultOf(vote), True)
        vote = self.prepare()
        late = self.manager.register("", "late", is_guest=True)
        self.vote_yes(guest)
        self.manager.cast(late.life, [ProgramVote("1.1.2", 0, "no", veto=True)])
        self.assertEqual(self.successResultOf(vote), Refused("no"))

    def test_unmarked_refusal_and_a_missing_client_are_no_vetoes(self) -> None:
        missing = self.successResultOf(self.prepare())
        client, vote = self.manager.register("", "client"), self.prepare()
        self.manager.cast(client.life, [ProgramVote("1.1.2", 0, "no")])
        answer = self.successResultOf(vote)
        self.assertEqual((type(missing), type(answer), answer.reason), (BuiltinRefusal, BuiltinRefusal, "no"))
        self.assertEqual((answer, {Refused("no")}), (Refused("no"), {answer}))
        self.assertNotEqual(Refused("no", retry=True), answer)

    def prepare_if_served(self) -> Deferred[Any]:
        tx = Tx("journal", b"even", Mode.TWO_PHASE, f"1.1.{next(self.flights)}", 0)
        return maybeDeferred(self.manager.prepare_if_served, tx)

    def test_default_vote_is_yes_once_the_last_voter_has_left(self) -> None:
        first, second = self.manager.register("", "first"), self.manager.register("", "second")
        vote = self.prepare_if_served()
        self.manager.leave(first, "first")
        self.assertNoResult(vote)
        self.manager.leave(second, "second")
        self.assertIs(self.successResultOf(vote), True)

    def test_new_client_first_prepares_what_the_node_has_accepted_without_it(self) -> None:
        self.assertIs(self.successResultOf(self.prepare_if_served()), True)
        client, vote = self.manager.register("", "client"), self.prepare()
        self.assertEqual([each.vote.tx.flight for each in client.instructions], ["1.1.1"])
        self.manager.abort(Tx("journal", b"even", Mode.TWO_PHASE, "1.1.1", 0))
        self.vote_yes(client)
        self.assertIs(self.successResultOf(vote), True)

    def test_default_vote_above_the_limit_is_retried(self) -> None:
        self.patch(external_votes, "VOTES_MAX", 1)
        self.prepare_if_served()
        self.assertTrue(self.successResultOf(self.prepare_if_served()).retry)

    def test_unknown_value_of_the_guests_option_is_rejected(self) -> None:
        config = PluginConfig(name="journal", plugin="program", options={"guests": True})
        self.assertIn("expected 'follow' or 'vote'", str(self.assertRaises(ConfigError, loader.load, config)))

    def test_no_transaction_is_refused_while_the_client_leaves_and_returns(self) -> None:
        own = self.manager.register("", "own")
        votes = [self.prepare()]
        self.enter("leaving")
        self.manager.leave(own, "own")
        votes.append(self.prepare())
        self.clock.advance(10 * GRACE_S)
        self.enter("normal")
        votes.append(self.prepare())
        returned = self.manager.register("", "returned")
        self.clock.advance(GRACE_S)
        self.vote_yes(returned)
        self.assertEqual([self.successResultOf(vote) for vote in votes], [True] * 3)

    def test_transactions_are_refused_if_no_client_returns_in_time(self) -> None:
        self.enter("normal")
        vote = self.prepare()
        self.assertNoResult(vote)
        self.clock.advance(GRACE_S)
        for each in (vote, self.prepare()):
            self.assertIn("no client that serves 'journal' is connected", self.successResultOf(each).reason)

    def test_stopping_node_refuses_nothing_and_leaves_no_timer(self) -> None:
        self.enter("normal")
        self.grace.stop()
        self.assertNoResult(self.prepare())
        self.assertEqual(self.clock.getDelayedCalls(), [])


class OptionTests(unittest.TestCase):
    def test_invalid_option_is_named_in_the_error(self) -> None:
        for options, words in (
            ({"away": "maybe"}, "away: expected 'refuse' or 'wait', got 'maybe'"),
            ({"keep": "1KiB"}, "keep: expected a size of at least 1MiB, got '1KiB'"),
            ({"keep": 5}, "keep: expected a size of at least 1MiB, got 5"),
            ({"kept": "1MiB"}, "unknown option kept; the options are 'away', 'default_mode', 'guests' and 'keep'"),
        ):
            with self.assertRaises(ConfigError) as caught:
                loader.load(PluginConfig("journal", "program", options))
            self.assertIn(words, str(caught.exception))

    def test_valid_options_create_a_manager_with_a_named_snapshot_companion(self) -> None:
        manager = loader.load(PluginConfig("journal", "program", {"away": "wait", "keep": "2MiB"}))
        assert isinstance(manager, ExternalManager)
        self.assertEqual(manager.state.name, state_manager("journal"))
