"""Batch the key-value commands of one reactor turn into a single submission, which is much cheaper for the node."""

from collections.abc import Callable, Sequence

import msgspec
from twisted.internet.defer import Deferred

from txvbcast.data_node import DataNode
from txvbcast.errors import SubmissionError
from txvbcast.wire.messages import Label, Mode


class BatchSink(msgspec.Struct, frozen=True):
    """Receives the outcomes of a batch of commands, and fires each command's Deferred.

    Implements :class:`txvbcast.data_node.OutcomeSink`.
    """

    waiting: Sequence[Deferred[bytes]]

    def committed(self, offset: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """Fire the Deferreds of the committed commands, starting at ``offset``, with their results."""
        for at, result in enumerate(results, offset):
            self.waiting[at].callback(result)

    def failed(self, offsets: Sequence[int], error: SubmissionError) -> None:
        """Fail the Deferreds of the commands that failed or whose outcome is unknown."""
        for offset in offsets:
            self.waiting[offset].errback(error)


class CommandBatcher:
    """A buffer that collects commands in order and submits them together.

    :param rm: the name of the key-value store's resource manager.
    :param later: schedules a function for the end of the current reactor turn.
    """

    def __init__(
        self, driver: DataNode, rm: str, timeout_s: float, later: Callable[[Callable[[], None]], None]
    ) -> None:
        self._driver = driver
        self._rm = rm
        self._timeout_s = timeout_s
        self._later = later
        self._payloads: list[bytes] = []
        self._bytes = 0
        self._is_due = False
        self._waiting: list[Deferred[bytes]] = []

    def submit(self, payload: bytes) -> Deferred[bytes]:
        """Queue an encoded command.

        :return: a Deferred that fires with the result, or fails with :class:`~txvbcast.errors.SubmissionError`.
        :raises ValueError: if the command exceeds ``limits.payload``.
        """
        limits = self._driver.config.limits
        if len(payload) > limits.payload:
            raise ValueError(f"payload of {len(payload)} bytes exceeds limits.payload ({limits.payload} bytes)")
        outcome: Deferred[bytes] = Deferred()
        self._payloads.append(payload)
        self._bytes += len(payload)
        self._waiting.append(outcome)
        if len(self._payloads) >= limits.pending or self._bytes >= limits.flight_bytes:
            self._flush()  # keep it within the limits, because the node accepts or rejects it as a whole
        elif not self._is_due:
            self._later(self._flush)
            self._is_due = bool(self._payloads)  # only now, because ``later`` may raise, or flush at once
        return outcome

    def _flush(self) -> None:
        self._is_due = False
        payloads, sink = tuple(self._payloads), BatchSink(self._waiting)
        self._payloads, self._bytes, self._waiting = [], 0, []
        if payloads:
            labels = (Label(len(payloads), self._rm),)
            self._driver.submit_validated(payloads, labels, Mode.BROADCAST, self._timeout_s, sink)
