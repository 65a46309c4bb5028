"""The ``command`` adapter: runs a user's program that reports VM changes as JSON lines on its stdout.

The program prints lines such as ``{"event": "begin", "id": "backup-7", "kind": "snapshot", "holdable": true, "hold":
"10s"}``. When that change may proceed, the program receives a line such as ``{"event": "go", "id": "backup-7",
"confirmed": true, "unsafe": ""}`` on its stdin.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, Union

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.child import ChildProcess, ExitStatus, check_program
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import RelayingAdapter
from txvbcast.adapters.polling import back_off_s
from txvbcast.config import CHANGE_KINDS
from txvbcast.config.units import parse_duration
from txvbcast.interfaces import AdapterContext, Clearance, IChangeAdapter, IChangeSink
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.runtime.text import quote_output

#: Maximum length of a line of the program's output.
LINE_BYTES_MAX: Final = 64 * 1024

#: Seconds after which a running program counts as started, even if it has printed nothing.
STARTED_S: Final = 1.0

#: Maximum number of distinct errors reported for invalid lines. More would add no information.
LINE_ERRORS_MAX: Final = 100

_Id = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
_Text = Annotated[str, msgspec.Meta(max_length=1000)]
_Fact = Union[bool, int, float, _Text, None]
_Facts = Annotated[dict[_Id, _Fact], msgspec.Meta(max_length=32)]


class _Begin(msgspec.Struct, frozen=True, tag_field="event", tag="begin", forbid_unknown_fields=True):
    id: _Id
    kind: str
    facts: _Facts = {}
    holdable: bool = False
    hold: str | None = None
    sequence: int | None = None
    member: str | None = None
    keep_vote: bool = False  # ignored, but existing programs send it
    extend: bool = False


class _Update(msgspec.Struct, frozen=True, tag_field="event", tag="update", forbid_unknown_fields=True):
    id: _Id
    facts: _Facts = {}
    sequence: int | None = None


class _End(msgspec.Struct, frozen=True, tag_field="event", tag="end", forbid_unknown_fields=True):
    id: _Id
    outcome: Literal["done", "cancelled", "failed"] = "done"
    sequence: int | None = None


_events: msgspec.json.Decoder[_Begin | _Update | _End] = msgspec.json.Decoder(Union[_Begin, _Update, _End])


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    read = AdapterOptions(options)
    adapter = CommandAdapter(
        context,
        argv=read.texts("argv"),
        events_per_s=read.number("events_per_s", 100, least=1, most=10_000),
        stop_s=read.duration_s("stop", "5s"),
    )
    read.finish()
    return adapter


@implementer(IChangeAdapter)
class CommandAdapter(RelayingAdapter):
    """An adapter that runs a program, and restarts it with backoff whenever it exits.

    :param argv: the program and its arguments.
    :param events_per_s: the maximum number of lines processed per second. A program that writes faster blocks once its
        stdout pipe is full.
    :param stop_s: the time between SIGTERM and SIGKILL when the adapter stops.
    :raises ValueError: ``argv`` is empty or contains a NUL character.
    """

    kinds = CHANGE_KINDS

    def __init__(self, context: AdapterContext, argv: tuple[str, ...], events_per_s: int, stop_s: float) -> None:
        if not argv or any("\0" in word for word in argv):
            raise ValueError("argv: a value is required; expected a list of the program and its arguments")
        self._reactor = context.reactor
        self._members = context.members
        self._argv = argv
        self._events_per_s = events_per_s
        self._stop_s = stop_s
        self._failures = 0
        self._is_connected = False
        self._reported_errors: set[str] = set()
        self._orphans: set[str] = set()  # the changes that only an earlier run of the program has reported
        self._disk = DiskCalls(context.reactor)
        self._checking: Deferred[None] | None = None
        self._process: _Process | None = None
        self._next: IDelayedCall | None = None

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        self._start_program()

    def stop(self) -> Deferred[None] | None:
        """Terminate the program, and cancel any pending restart."""
        if self._next is not None and self._next.active():
            self._next.cancel()
        if self._checking is not None:
            self._checking.cancel()
        if self._process is None:
            return None
        return self._process.stop(self._stop_s)

    def is_reported(self, source_id: str) -> bool:
        return source_id not in self._orphans

    def _start_program(self) -> None:
        self._checking = self._disk.run(lambda: check_program(self._argv[0]))
        self._checking.addCallback(lambda _: self._spawn()).addErrback(self._cannot_start)

    def _cannot_start(self, failure: Failure) -> None:
        if not isinstance(failure.value, CancelledError):
            self.on_end(str(failure.value))

    def _spawn(self) -> None:
        self._process = _Process(self._reactor, self._argv, self._events_per_s, self)
        self._process.start()
        # List the changes that earlier runs of the program began, so that the new process can end any that have
        # finished.
        self._process.send({"event": "under_way", "ids": self._sink.in_progress()})

    # --- callbacks from the process ------------------------------------------------------

    def on_started(self) -> None:
        """Mark the adapter as connected. Called when the program has started or has printed a valid line."""
        self._failures = 0
        if not self._is_connected:
            self._is_connected = True
            self._sink.connected(f"the program {self._argv[0]}")

    def on_line(self, line: bytes) -> None:
        """Process one line of the program's output. A blank line is ignored."""
        if not line.strip():
            return
        try:
            self._apply(_events.decode(line))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            self._report_invalid_line(quote_output("printed an invalid line", f"{line[:80]!r}: {error}"), str(error))
        else:
            self.on_started()

    def on_end(self, problem: str) -> None:
        """Report that the program has exited or was killed, and schedule a restart."""
        self._orphans = set(self._sink.in_progress())
        self._process = None
        self._is_connected = False
        self._next = self._reactor.callLater(back_off_s(self._failures), self._start_program)
        self._failures += 1
        self._sink.lost(f"the program {self._argv[0]}: {problem}")

    def _apply(self, event: _Begin | _Update | _End) -> None:
        """Report a begin, update or end event from the program to the node.

        :raises ValueError: the event is invalid.
        """
        self._orphans.discard(event.id)
        if isinstance(event, _Begin):
            clearance = self._begin(event)
            clearance.addCallback(self._on_clearance, event.id)
        elif isinstance(event, _Update):
            self._sink.update(event.id, event.facts, event.sequence)
        else:
            self._sink.end(event.id, event.outcome, event.sequence)

    def _begin(self, event: _Begin) -> Deferred[Clearance]:
        if event.kind not in CHANGE_KINDS:
            raise ValueError(f"kind: expected one of {', '.join(CHANGE_KINDS)}, got {event.kind!r}")
        if event.member is not None and event.member not in self._members:
            raise ValueError(f"member: expected one of {', '.join(self._members)}, got {event.member!r}")
        if event.hold is not None and not event.holdable:
            raise ValueError("hold: allowed only if holdable is true")
        hold_s = None if event.hold is None else parse_duration(event.hold)
        member = None if event.member is None else self._members[event.member]
        change = event.kind, event.facts, event.id, event.holdable, event.sequence, hold_s, member
        return self._sink.begin(*change, extend=event.extend)

    def _on_clearance(self, clearance: Clearance, source_id: str) -> None:
        if self._process is not None:
            self._process.send(
                {"event": "go", "id": source_id, "confirmed": clearance.confirmed, "unsafe": clearance.unsafe}
            )

    def _report_invalid_line(self, problem: str, rule: str) -> None:
        """Report an invalid line, once for each distinct error."""
        if rule not in self._reported_errors and len(self._reported_errors) < LINE_ERRORS_MAX:
            self._reported_errors.add(rule)
            self._is_connected = False
            self._sink.lost(f"the program {self._argv[0]}: {problem}")


class _Process:
    """One run of the configured program. Its output is split into lines, which are processed at a limited rate."""

    def __init__(self, reactor: Any, argv: tuple[str, ...], events_per_s: int, adapter: CommandAdapter) -> None:
        self._reactor = reactor
        self._adapter = adapter
        self._child = ChildProcess(reactor, argv, self._on_output, self._on_full)
        self._events_per_s = events_per_s
        self._left = events_per_s
        self._buffer = b""
        self._problem = ""
        self._exit: ExitStatus | None = None
        self._window: IDelayedCall | None = None
        self._started: IDelayedCall | None = None
        self._is_stopped = False

    def start(self) -> None:
        """Start the program.

        :raises PlatformUnreachable: the program cannot be run.
        """
        self._child.start()
        self._child.ended().addCallback(self._on_exit)
        self._started = self._reactor.callLater(STARTED_S, self._adapter.on_started)

    def stop(self, stop_s: float) -> Deferred[None]:
        """Terminate the program, and ignore any further output."""
        self._is_stopped = True
        self._cancel_timers()
        return self._child.stop(stop_s).addCallback(lambda _: None)

    def send(self, document: Mapping[str, object]) -> None:
        """Write a JSON line to the program's stdin."""
        self._child.write(msgspec.json.encode(document) + b"\n")

    def _on_full(self) -> None:
        self._fail("killed because it does not read its standard input")

    def _on_output(self, data: bytes) -> None:
        self._buffer += data
        self._process_lines()

    def _process_lines(self) -> None:
        while self._left and not self._problem and not self._is_stopped:
            line, newline, rest = self._buffer.partition(b"\n")
            if len(line) > LINE_BYTES_MAX:
                self._fail(f"killed because it printed a line of more than {LINE_BYTES_MAX} bytes")
                return
            is_last = bool(line) and self._exit is not None
            if not newline and not is_last:
                break
            self._buffer = rest
            self._left -= 1
            self._open_window()
            self._adapter.on_line(line)
        if self._left:
            self._finish_if_over()
        else:
            self._child.pause()

    def _open_window(self) -> None:
        if self._window is None:
            self._window = self._reactor.callLater(1.0, self._on_window)

    def _on_window(self) -> None:
        self._window = None
        self._left = self._events_per_s
        self._child.resume()
        self._process_lines()

    def _fail(self, problem: str) -> None:
        if not self._problem:
            self._problem = problem
            self._child.kill()

    def _on_exit(self, exit: ExitStatus) -> None:
        self._exit = exit
        self._process_lines()

    def _finish_if_over(self) -> None:
        """Report the exit, if the program has exited. Call this only when all lines have been processed."""
        if self._exit is not None and not self._is_stopped:
            self._cancel_timers()
            self._adapter.on_end(self._problem or str(self._exit))

    def _cancel_timers(self) -> None:
        for timer in (self._window, self._started):
            if timer is not None and timer.active():
                timer.cancel()
