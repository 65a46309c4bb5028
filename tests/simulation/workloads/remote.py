"""Simulated clients that run the real session of :mod:`txvbcast.client` over simulated connections.

They submit transactions, fail over when their node leaves, crashes or stops responding, and sometimes retry
transactions whose outcome is unknown. Their responses are checked like those of all other clients.

A connection closes when its node crashes, unless the host dies too. A frozen node accepts connections but does not
respond.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from random import Random
from typing import Any

import attrs

from txvbcast.client.effects import Close, DeliverCommitted, DeliverFailed, Dial, Effect, Send, SetTimer
from txvbcast.client.session import Session
from txvbcast.errors import Committed
from txvbcast.sim.base.clock import Call
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.client_links import ADDRESS, ClientConditions, ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.client_messages import ClientMessage
from txvbcast.wire.messages import Mode

#: The batch sizes that a client draws from, and their mean.
BATCHES = (1, 1, 1, 5, 20)
BATCH_MEAN = sum(BATCHES) / len(BATCHES)
#: Maximum number of retries of a transaction whose outcome is unknown.
RETRIES_MAX = 3
#: The probability that a client is paused after a submission, and the longest such pause in seconds.
STOPPED, STOPPED_S = 0.02, 2.0


class RemoteClient:
    """One simulated client that runs the production client's session logic.

    :ivar outcomes: the outcomes of each submitted batch, by the batch's sequence number.
    """

    def __init__(
        self, number: int, links: ClientLinks, addresses: Sequence[str], silence_timeout_s: float | None = None
    ) -> None:
        self.number = number
        self.session = Session(addresses, f"program{number}", silence_timeout_s=silence_timeout_s, program="simulated")
        self.outcomes: dict[int, list[Outcome]] = {}
        self._links = links
        self._addresses = addresses
        self._has_heard = False
        self._world = links.world
        self._timer: Call | None = None
        self._stopped_until_s = 0.0

    def start(self) -> None:
        """Start connecting to the cluster."""
        self._do(self.session.start(self._world.clock.seconds()))

    def submit(
        self,
        payloads: Sequence[bytes],
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_ids: Sequence[str] | None = None,
    ) -> list[Outcome]:
        """Submit a batch of transactions. The returned outcomes are filled in as responses arrive."""
        world, now_s = self._world, self._world.clock.seconds()
        names: Sequence[str | None] = request_ids or [None] * len(payloads)
        outcomes = [
            Outcome(payload, self.session.node_id, now_s, mode, name)
            for payload, name in zip(payloads, names, strict=True)
        ]
        ticket = len(self.outcomes)
        self.outcomes[ticket] = outcomes
        for outcome in outcomes:
            world.outcomes.append(outcome)
            world.notify_observers("on_submitted", outcome)
        self._do(self.session.submit(now_s, ticket, "recorder", payloads, mode, timeout_s, request_ids))
        return outcomes

    def demand(self) -> list[Outcome]:
        """Submit one transaction in each commit mode."""
        asked = [self.submit([b"program%d %b" % (self.number, mode.value.encode())], mode) for mode in Mode]
        return [outcome for outcomes in asked for outcome in outcomes]

    def pause(self, seconds: float) -> None:
        """Pause the client for ``seconds``. Its input is held back meanwhile."""
        self._stopped_until_s = self._world.clock.seconds() + seconds

    @property
    def able(self) -> bool:
        """Whether the client is not paused."""
        return self._world.clock.seconds() >= self._stopped_until_s

    @property
    def is_stranded(self) -> bool:
        """Whether every node that the client was given has been removed, before any could name the other members."""
        removed = {ADDRESS.format(node_id) for node_id in self._world.removed}
        return not self._has_heard and all(address.removeprefix("tcp:") in removed for address in self._addresses)

    # --- connection and timer events --------------------------------------------------------------

    def opened(self, link: int) -> None:
        self._dispatch(self.session.opened, link)

    def closed(self, link: int, reason: str) -> None:
        self._dispatch(self.session.closed, link, reason)

    def received(self, link: int, message: ClientMessage) -> None:
        self._has_heard = True
        self._dispatch(self.session.received, link, message)

    def _dispatch(self, method: Any, *args: object) -> None:
        now_s = self._world.clock.seconds()
        if now_s < self._stopped_until_s:
            self._world.clock.post(self._stopped_until_s - now_s, self._dispatch, method, *args)
        else:
            self._do(method(now_s, *args))

    def _do(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Dial(link, address):
                    self._links.dial(self, link, address)
                case Close(link):
                    self._links.close(self, link)
                case Send(link, message):
                    self._links.send(self, link, message)
                case SetTimer(at_s):
                    self._set_timer(at_s)
                case DeliverCommitted():
                    self._on_committed(effect)
                case DeliverFailed():
                    self._on_failed(effect)

    def _set_timer(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0.0, at_s - self._world.clock.seconds())
        self._timer = self._world.clock.callLater(delay_s, self._dispatch, self.session.due)

    # --- results --------------------------------------------------------------------------------------

    def _on_committed(self, effect: DeliverCommitted) -> None:
        for offset, result in enumerate(effect.results):
            outcome = self.outcomes[effect.ticket][effect.place + offset]
            self._answer(outcome, Committed(effect.seq, effect.index + offset, result))

    def _on_failed(self, effect: DeliverFailed) -> None:
        names: Sequence[str | None] = effect.request_ids or [None] * len(effect.places)
        for place, name in zip(effect.places, names, strict=True):
            outcome = self.outcomes[effect.ticket][place]
            outcome.request_id = outcome.request_id or name
            self._answer(outcome, effect.error(name))

    def _answer(self, outcome: Outcome, answer: Committed | Exception) -> None:
        world = self._world
        if outcome.answer is not None:
            world.violated(
                Violation(f"a client received two results for {outcome.payload!r}: {outcome.answer}, {answer}")
            )
        outcome.answer = answer
        outcome.ended_s = world.clock.seconds()
        world.clock.post(0.0, world.notify_observers, "on_answer", outcome)  # violations must be raised from the clock


@attrs.frozen
class RemoteLoad:
    """The workload of the simulated clients that connect over the network.

    :ivar programs: the number of clients.
    :ivar rate: the number of transactions per second, for all clients together.
    :ivar keys: the number of registers that they write to.
    """

    programs: int
    rate: float
    keys: int
    modes: tuple[Mode, ...]


class RemoteClients(SimObserver):
    """The simulated clients that connect over the network. :meth:`stop` ends their workload and connection faults."""

    def __init__(self, load: RemoteLoad, random: Random, conditions: ClientConditions) -> None:
        self.load = load
        self.random = random
        self.links = ClientLinks(random, conditions)
        self.programs: list[RemoteClient] = []
        self._number = 0
        self._again: dict[str, int] = {}
        self._stopped = False

    def begin(self) -> None:
        """Start the clients. Call this after the nodes have started."""
        for number in range(1, self.load.programs + 1):
            addresses = self.random.sample(self.links.addresses, self.random.randint(1, len(self.links.addresses)))
            program = RemoteClient(number, self.links, addresses, self.random.choice([0.3, None]))
            self.programs.append(program)
            program.start()
            self._later(program)

    def stop(self) -> None:
        """Stop submitting transactions and injecting connection faults."""
        self._stopped = True
        self.links.stop_faults()

    def _later(self, program: RemoteClient) -> None:
        mean_s = BATCH_MEAN * self.load.programs / self.load.rate
        self.world.clock.post(self.random.expovariate(1 / mean_s), self._submit, program)

    def _submit(self, program: RemoteClient) -> None:
        if self._stopped:
            return
        if program.able:
            payloads = [self._payload() for _ in range(self.random.choice(BATCHES))]
            program.submit(payloads, self.random.choice(self.load.modes), self._timeout_s())
            if self.random.random() < STOPPED:
                program.pause(self.random.random() * STOPPED_S)
        self._later(program)

    def _payload(self) -> bytes:
        self._number += 1
        return b"k%d=p%d" % (self.random.randrange(self.load.keys), self._number)

    def _timeout_s(self) -> float:
        return self.random.choice([0.3, 1.0, 4.0])

    def on_answer(self, outcome: Outcome) -> None:
        """Sometimes retry a transaction whose outcome is unknown, with the same request ID and a new payload."""
        if outcome.kind != "OutcomeUnknown" or outcome.request_id is None or self._stopped:
            return
        name, _, number = outcome.request_id.partition("#")
        asked = self._again.get(outcome.request_id, 0)
        if not number or not name.startswith("program") or asked >= RETRIES_MAX or self.random.random() < 0.5:
            return
        self._again[outcome.request_id] = asked + 1
        program = self.programs[int(name.removeprefix("program")) - 1]
        self.world.clock.post(self.random.random(), self._retry, program, outcome)

    def _retry(self, program: RemoteClient, outcome: Outcome) -> None:
        if program.able and not self._stopped and outcome.request_id is not None:
            program.submit([self._payload()], outcome.mode, self._timeout_s(), [outcome.request_id])

    def on_end(self) -> None:
        """Check that every client has all its responses, and that each result matches the log at the reported seq.

        :raises Violation: if a response is missing or wrong.
        """
        done = {(seq, b"done " + payload) for seq, payload in min(self.world.serving.items())[1].recorder.applied}
        for program in self.programs:
            if program.session.unanswered:
                raise Violation(f"client {program.number} is still waiting for {program.session.unanswered} responses")
            for outcome in chain.from_iterable(program.outcomes.values()):
                answer = outcome.answer
                if isinstance(answer, Committed) and (answer.seq, answer.result) not in done:
                    raise Violation(
                        f"invariant 3: {outcome.payload!r} was reported as committed with {answer}, "
                        "but no node applied it with that seq and result"
                    )
