"""Commands to the store on their way to the node: those of one turn are one submission, which costs it much less."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import attrs
from twisted.internet.defer import Deferred

from txvbcast.config import ProtocolConfig
from txvbcast.errors import SubmissionError
from txvbcast.wire.messages import Label, Mode


@attrs.frozen
class BatchSink:
    """Of one submission: a :class:`txvbcast.node.submissions.OutcomeSink`."""

    waiting: Sequence[Deferred[bytes]]

    def committed(self, place: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """Those from ``place`` on are."""
        for at, result in enumerate(results, place):
            self.waiting[at].callback(result)

    def failed(self, places: Sequence[int], error: SubmissionError) -> None:
        """These are not, or nobody knows."""
        for place in places:
            self.waiting[place].errback(error)


class BatchSubmitter(Protocol):
    """The driver, as far as it takes transactions."""

    @property
    def config(self) -> ProtocolConfig:
        """With its limits."""

    def submit_validated(
        self, payloads: tuple[bytes, ...], labels: tuple[Label, ...], mode: Mode, timeout_s: float, sink: BatchSink, /
    ) -> int:
        """Have every member perform some transactions."""


class CommandBatcher:
    """Gathers them, in their order.

    :param rm: the name of the store.
    :param later: calls a function at the end of the present turn of the event loop.
    """

    def __init__(
        self, driver: BatchSubmitter, rm: str, timeout_s: float, later: Callable[[Callable[[], None]], None]
    ) -> None:
        self._driver = driver
        self._rm = rm
        self._timeout_s = timeout_s
        self._later = later
        self._payloads: list[bytes] = []
        self._bytes = 0
        self._waiting: list[Deferred[bytes]] = []

    def submit(self, payload: bytes) -> Deferred[bytes]:
        """The result of a command; fails with a :class:`~txvbcast.errors.SubmissionError`.

        :raises ValueError: it is too large.
        """
        limits = self._driver.config.limits
        if len(payload) > limits.payload:
            raise ValueError(f"a payload of {len(payload)} bytes is above limits.payload, {limits.payload} bytes")
        answer: Deferred[bytes] = Deferred()
        self._payloads.append(payload)
        self._bytes += len(payload)
        self._waiting.append(answer)
        if len(self._payloads) >= limits.pending or self._bytes >= limits.flight_bytes:
            self._submit_validated()  # a submission is taken or refused as a whole
        elif len(self._payloads) == 1:
            self._later(self._submit_validated)
        return answer

    def _submit_validated(self) -> None:
        payloads, answers = tuple(self._payloads), BatchSink(self._waiting)
        self._payloads, self._bytes, self._waiting = [], 0, []
        if payloads:
            labels = (Label(len(payloads), self._rm),)
            self._driver.submit_validated(payloads, labels, Mode.BROADCAST, self._timeout_s, answers)
