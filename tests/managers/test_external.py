"""Programs that serve a resource manager: both ends as they are, and everything between them lost now and then."""

from __future__ import annotations

import json
from collections.abc import Iterator
from random import Random
from typing import Any

from twisted.trial import unittest
from zope.interface import implementer

from tests.cluster.ledger import flight_with, item
from tests.core.samples import entry
from txvbcast.client.external_manager import ExternalManagerRunner, give_state, offer_state
from txvbcast.client.recipes import SubmitStep
from txvbcast.config import PluginConfig
from txvbcast.errors import Committed, ConfigError
from txvbcast.interfaces import IResourceManager, Refused, Tx
from txvbcast.managers import loader
from txvbcast.managers.external import work as program_work
from txvbcast.managers.external.manager import ExternalManager
from txvbcast.node.resource_managers import ResourceManagers
from txvbcast.wire.external_messages import state_manager
from txvbcast.wire.messages import Flight, Mode, Refusal

#: Random runs, and what happens in each.
SEEDS, STEPS = 100, 300
#: About ten transactions.
KEEP_BYTES = 3000


@implementer(IResourceManager)
class Journal:
    """Performs each once, in order, and keeps its promises."""

    name = "journal"

    def __init__(self) -> None:
        self.applied_seq = 0
        self.performed: list[list[int]] = []
        self.prepared: set[tuple[str, int]] = set()
        self.asked_twice: set[tuple[str, int]] = set()

    def prepare(self, tx: Tx) -> bool | Refused:
        """No to odd ones."""
        if tx.payload == b"odd":
            return Refused("it is odd")
        self.asked_twice |= {(tx.flight, tx.index)} & self.prepared
        self.prepared.add((tx.flight, tx.index))
        return True

    def commit(self, tx: Tx) -> bytes:
        """Note its place."""
        place = [tx.seq, tx.index]
        assert not self.performed or place > self.performed[-1], tx
        self.prepared.discard((tx.flight, tx.index))
        self.performed.append(place)
        return b"nobody hears this"

    def abort(self, tx: Tx) -> None:
        """Only what was promised."""
        self.prepared.remove((tx.flight, tx.index))

    def snapshot(self) -> bytes:
        """All places."""
        return json.dumps(self.performed).encode()

    def restore(self, state: bytes, seq: int) -> None:
        """Take them over."""
        self.performed = json.loads(state)


class Node:
    """What is on one node."""

    def __init__(self, waits: bool) -> None:
        self.manager = ExternalManager("journal", KEEP_BYTES, waits)
        self.resource_managers = ResourceManagers([self.manager, self.manager.state])
        self.rows: tuple[dict[str, Any], dict[str, Any]] = ({}, {})

    def write(self) -> None:
        """Put what has changed on disk."""
        for rows, manager in zip(self.rows, (self.manager, self.manager.state), strict=True):
            for key, row in manager.changed_rows().items():
                if row is None:
                    rows.pop(key, None)
                else:
                    rows[key] = row


class Program:
    """One that serves, over a connection that breaks."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.journal = Journal()
        self.serving = ExternalManagerRunner(self.journal)
        self.engagement: Any = None
        self.node = world.random.choice(world.nodes)
        self.answers: list[tuple[Tx, Any]] = []  # that the manager takes its time for
        self.votes: list[Any] = []  # that are on their way
        self.giving: Iterator[Any] = iter(())

    def cut(self) -> None:
        """Its connection is lost; the next one goes to any node."""
        if self.engagement is not None:
            self.node.manager.leave(self.engagement, self)
        self.engagement = None
        self.node = self.world.random.choice(self.world.nodes)

    def restart(self) -> None:
        """It ends, and begins anew with what is on its disk."""
        self.cut()
        self.answers.clear()
        self.votes.clear()
        self.giving = iter(())
        self.journal.prepared.clear()
        self.journal.applied_seq = self.journal.performed[-1][0] if self.journal.performed else 0
        self.serving = ExternalManagerRunner(self.journal)

    def ask(self) -> bool:
        """Ask what there is to do, and do it; whether there was something."""
        question, manager = self.serving.question, self.node.manager
        if question.applied > self.world.seq:
            raise AssertionError(question)
        if self.engagement is None or self.engagement.life != question.life:
            self.engagement = manager.engage(question.life, self)
        work = manager.work(self.engagement, question, self.world.seq)
        if work is None:
            return False
        if self.world.is_safe or self.world.random.random() < 0.8:  # else the answer is lost, and the connection
            self.answers += [(tx, self.serving.ask(tx)) for tx in self.serving.take(work)]
            if work.state_above:
                self.giving = self.give(work.state_above)
        else:
            self.cut()
        return True

    def answer(self) -> None:
        """The manager has made up its mind."""
        answers, self.answers = self.answers, []
        self.votes += [self.serving.vote(tx, answer) for tx, answer in answers]

    def vote(self) -> None:
        """Votes arrive; they may have been on their way to another node."""
        votes, self.votes = [vote for vote in self.votes if vote is not None], []
        if votes:
            ballot = self.serving.ballot(votes)
            self.node.manager.cast(ballot.life, ballot.votes)

    def give(self, keep_bytes: int) -> Iterator[None]:
        """Give the state, piece by piece, while other things happen."""
        pieces = yield from self.submit(offer_state(self.serving, keep_bytes, 200))
        yield from self.submit(give_state(pieces))

    def submit(self, flow: Any) -> Iterator[Any]:
        """Carry out a flow that submits; a step at each piece."""
        answer = None
        while True:
            try:
                wanted = flow.send(answer)
            except StopIteration as done:
                return done.value
            assert isinstance(wanted, SubmitStep)
            answer = Committed(1, 0, self.world.perform(flight_with(0, item(wanted.payload, rm=wanted.rm))))
            yield


class World:
    """Two nodes with one log, and programs."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.is_safe = False
        waits = self.random.random() < 0.5
        self.nodes = [Node(waits) for _ in range(2)]
        self.seq = self.flights = 0
        self.places: list[list[int]] = []
        self.open: dict[int, tuple[Flight, list[tuple[Refusal, ...]]]] = {}
        self.programs = [Program(self) for _ in range(3)]

    def perform(self, flight: Flight) -> bytes:
        """The next entry of the log; its first result."""
        self.seq += 1
        done = [node.resource_managers.apply(entry(self.seq, flight), dead=False) for node in self.nodes]
        assert done[0] == done[1]
        if flight.labels[0].rm == "journal":
            self.places += [[self.seq, index] for index in range(len(flight.items))]
        return done[0].results[0]

    def make(self, *payloads: bytes, mode: Mode = Mode.BROADCAST) -> Flight:
        """A flight of these."""
        self.flights += 1
        return flight_with(self.flights, *(item(payload, rm="journal") for payload in payloads), mode=mode)

    def submit(self) -> None:
        """Something that nobody votes on."""
        self.perform(self.make(*[b"even"] * self.random.choice((1, 1, 2, 5))))

    def ask(self) -> None:
        """Have the programs of the first node vote."""
        flight = self.make(*self.random.choices((b"even", b"odd"), (5, 1), k=2), mode=Mode.TWO_PHASE)
        told: list[tuple[Refusal, ...]] = []
        self.open[self.flights] = flight, told
        self.nodes[0].resource_managers.prepare(flight, told.append)

    def decide(self) -> None:
        """The others decide, perhaps without the first node's vote."""
        if not self.open:
            return
        flight, told = self.open.pop(self.random.choice(list(self.open)))
        if (told and told[0]) or self.random.random() < 0.3:
            self.nodes[0].resource_managers.release(flight.id)
        else:
            self.perform(flight)

    def restart(self) -> None:
        """A node begins anew, with what is on the other one's disk."""
        for node in self.nodes:
            node.write()
        place = self.random.randrange(2)
        old, other = self.nodes[place], self.nodes[1 - place]
        assert old.rows == other.rows
        fresh = self.nodes[place] = Node(waits=True)
        fresh.rows = (dict(old.rows[0]), dict(old.rows[1]))
        fresh.manager.restore_rows(dict(old.rows[0]), self.seq)
        fresh.manager.state.restore_rows(dict(old.rows[1]), self.seq)
        if place == 0:
            self.open.clear()
        for program in self.programs:
            if program.node is old:
                program.engagement = None
                program.cut()

    def run(self) -> None:
        """Let things happen, then see that every program has it all."""
        things = [self.submit, self.ask, self.decide]
        for program in self.programs:
            things += [program.ask, program.ask, program.answer, program.vote, lambda it=program: next(it.giving, None)]
        rare = [self.restart, *(call for program in self.programs for call in (program.cut, program.restart))]
        for _ in range(STEPS):
            self.random.choice(things if self.random.random() < 0.97 else rare)()
        self.is_safe = True
        while self.open:
            self.decide()
        is_busy = True
        while is_busy:
            is_busy = False
            for program in self.programs:
                is_busy |= program.ask() or bool(program.answers or program.votes)
                program.answer()
                program.vote()
        for program in self.programs:
            assert program.journal.performed == self.places
            assert not program.journal.prepared
            assert not program.journal.asked_twice


class Serve(unittest.TestCase):
    """Whatever is lost."""

    def test_random(self) -> None:
        """Every program performs the log, each entry once, and releases what it has prepared."""
        self.patch(program_work, "WORK_BYTES", 1000)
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


class Options(unittest.TestCase):
    """What a configuration says of it."""

    def test_refused(self) -> None:
        """Each wrong option is named."""
        for options, words in (
            ({"away": "maybe"}, "away: expected refuse or wait, got 'maybe'"),
            ({"keep": "1KiB"}, "keep: expected a size of at least 1MiB, got '1KiB'"),
            ({"keep": 5}, "keep: expected a size of at least 1MiB, got 5"),
            ({"kept": "1MiB"}, "expected away or keep, got kept"),
        ):
            with self.assertRaises(ConfigError) as caught:
                loader.load(PluginConfig("journal", "program", options))
            self.assertIn(words, str(caught.exception))

    def test_taken(self) -> None:
        """The manager that takes its states has a name that says so."""
        manager = loader.load(PluginConfig("journal", "program", {"away": "wait", "keep": "2MiB"}))
        assert isinstance(manager, ExternalManager)
        self.assertEqual(manager.state.name, state_manager("journal"))
