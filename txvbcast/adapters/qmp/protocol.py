"""A client for the QEMU Machine Protocol (QMP): one JSON object per line, with responses and events interleaved.

This implements the parts of QEMU's ``docs/interop/qmp-spec`` that the adapter needs.
"""

from collections.abc import Callable, Mapping
from itertools import count
from typing import Any, Final, override

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.protocol import connectionDone
from twisted.protocols.basic import LineOnlyReceiver
from twisted.python.failure import Failure

from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.config.units import format_duration

#: Maximum length of a line. QEMU's responses to the adapter's queries are a few kilobytes.
LINE_BYTES_MAX: Final = 1 << 20

#: Number of bytes of an invalid line that are quoted in the error message.
_EXCERPT_BYTES_MAX: Final = 60


class CommandFailed(Exception):
    """QEMU rejected a command or does not support it. The message gives the reason."""


class _Time(msgspec.Struct, frozen=True):
    """An event's timestamp on the host's wall clock. QEMU sends -1 if it cannot read the clock."""

    seconds: int = 0
    microseconds: int = 0


class _Error(msgspec.Struct, frozen=True):
    desc: str


class _Line(msgspec.Struct, frozen=True, rename={"greeting": "QMP", "answer": "return"}):
    """A message from QEMU: a greeting, a response, an error or an event, depending on which field is set."""

    greeting: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    event: str | msgspec.UnsetType = msgspec.UNSET
    answer: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    error: _Error | msgspec.UnsetType = msgspec.UNSET
    id: Any = None
    data: dict[str, Any] = {}
    timestamp: _Time = _Time()


@attrs.frozen
class QmpEvent:
    """An asynchronous event from QEMU.

    :ivar at_us: the event's time in microseconds, on the host's wall clock.
    """

    name: str
    data: Mapping[str, Any]
    at_us: int


@attrs.frozen
class _PendingCommand[Response]:
    command: str
    schema: type[Response]
    result: Deferred[Response]
    timer: IDelayedCall


class QMP(LineOnlyReceiver):
    """A QMP connection to one QEMU process.

    Any error closes the connection permanently. All outstanding and later commands then fail with a
    :class:`txvbcast.adapters.polling.PlatformUnreachable` that describes the error.

    :param reactor: the reactor that provides timers.
    :param timeout_s: the time limit for the greeting and for each response.
    :param on_event: called synchronously with each event. It may raise ``PlatformUnreachable`` for an invalid one.
    :ivar greeted: fires when QEMU's greeting arrives. The first command must then be ``qmp_capabilities``.
    :ivar problem: why the connection ended, or an empty string while it is open.
    :ivar was_closed: whether QEMU closed the connection.
    :ivar closed: fires when the connection is fully closed.
    """

    delimiter = b"\n"
    MAX_LENGTH = LINE_BYTES_MAX
    transport: Any  # TCP or UNIX; no interface covers the methods that both have

    def __init__(self, reactor: Any, timeout_s: float, on_event: Callable[[QmpEvent], None]) -> None:
        self.greeted: Deferred[None] = Deferred()
        self.closed: Deferred[None] = Deferred()
        self.problem = ""
        self.was_closed = False
        self._reactor = reactor
        self._timeout_s = timeout_s
        self._on_event = on_event
        self._numbers = count(1)
        self._pending: dict[int, _PendingCommand[Any]] = {}

    @override
    def connectionMade(self) -> None:
        """Start the timeout for QEMU's greeting."""
        self._greeting_timer = self._start_timeout("no greeting")

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.was_closed = not self.problem
        self.give_up("QEMU closed the connection")
        self.closed.callback(None)

    def execute[Response](
        self, command: str, schema: type[Response], arguments: Mapping[str, object] | None = None
    ) -> Deferred[Response]:
        """Send a command to QEMU.

        :param schema: the type to decode the response as.
        :returns: a Deferred that fires with the response, or fails with :class:`CommandFailed` or
            ``PlatformUnreachable``.
        """
        if self.problem:
            return fail(PlatformUnreachable(self.problem))
        number = next(self._numbers)
        timer = self._start_timeout(f"no response to {command}")
        pending = self._pending[number] = _PendingCommand(command, schema, Deferred(), timer)
        document = {"execute": command, "id": number, "arguments": arguments or {}}
        self.transport.write(msgspec.json.encode(document) + self.delimiter)
        return pending.result

    def give_up(self, problem: str) -> None:
        """Abort the connection, and fail all outstanding commands with ``problem``."""
        if self.problem:
            return
        self.problem = problem
        self.transport.abortConnection()
        if self._greeting_timer.active():
            self._greeting_timer.cancel()
        if not self.greeted.called:
            self.greeted.errback(PlatformUnreachable(problem))
        while self._pending:
            _, pending = self._pending.popitem()
            if pending.timer.active():
                pending.timer.cancel()
            pending.result.errback(PlatformUnreachable(problem))

    @override
    def lineLengthExceeded(self, line: bytes) -> None:
        self.give_up(f"received a line of more than {LINE_BYTES_MAX} bytes")

    @override
    def lineReceived(self, line: bytes) -> None:
        if self.problem or not line.strip():
            return
        try:
            self._dispatch(msgspec.json.decode(line, type=_Line))
        except msgspec.MsgspecError, RecursionError:
            self.give_up(f"received an invalid QMP message: {line[:_EXCERPT_BYTES_MAX]!r}")
        except PlatformUnreachable as error:
            self.give_up(str(error))

    def _dispatch(self, line: _Line) -> None:
        if not self.greeted.called:
            self._on_greeting(line)
        elif line.event is not msgspec.UNSET:
            at_us = line.timestamp.seconds * 1_000_000 + line.timestamp.microseconds
            self._on_event(QmpEvent(line.event, line.data, at_us))
        else:
            self._on_response(line)

    def _on_greeting(self, line: _Line) -> None:
        if line.greeting is msgspec.UNSET:
            raise PlatformUnreachable("the first message is not a QMP greeting")
        self._greeting_timer.cancel()
        self.greeted.callback(None)

    def _on_response(self, line: _Line) -> None:
        if line.id is None and line.error is not msgspec.UNSET:
            # QEMU could not parse a command, so the error has no ID.
            raise PlatformUnreachable(line.error.desc)
        pending = self._pending.pop(line.id, None) if type(line.id) is int else None
        if pending is None:
            return  # "Clients should drop all the responses that have an unknown id field"
        pending.timer.cancel()
        if line.error is not msgspec.UNSET:
            pending.result.errback(CommandFailed(f"{pending.command}: {line.error.desc}"))
            return
        try:
            if line.answer is msgspec.UNSET:
                raise msgspec.ValidationError("missing 'return' field")
            answer = msgspec.json.decode(line.answer, type=pending.schema)
        except msgspec.MsgspecError as error:
            problem = PlatformUnreachable(f"invalid response to {pending.command}: {error}")
            pending.result.errback(problem)
            raise problem from error
        pending.result.callback(answer)

    def _start_timeout(self, what: str) -> IDelayedCall:
        problem = f"{what} within {format_duration(self._timeout_s)}"
        timer: IDelayedCall = self._reactor.callLater(self._timeout_s, self.give_up, problem)
        return timer
