"""Hooks: commands that this node runs on cluster events."""

import json
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

from twisted.internet.defer import Deferred, gatherResults, succeed
from twisted.logger import Logger

from txvbcast.config import ANY_EVENT, Config, HookConfig
from txvbcast.events import Event
from txvbcast.node.event_log import EventLog
from txvbcast.node.processes.command_process import (
    CommandProcess,
    CommandSpec,
    ProcessResult,
    node_variables,
    program_problem,
)
from txvbcast.runtime.text import quote_output
from txvbcast.wire.status import HookStatus

log = Logger("txvbcast.node.hooks")

#: Maximum number of queued events per hook. Beyond that, the oldest are dropped.
WAITING_MAX: Final = 1000
#: Time that a stopping node gives its hooks before it terminates their commands.
STOP_S: Final = 5.0


class Hooks:
    """All hooks of a node.

    :param members: node IDs by member name, which the caller keeps up to date.
    :param reactor: provides processes and timers.
    """

    def __init__(self, config: Config, members: Mapping[str, int], reactor: Any) -> None:
        self._node_id = config.node_id
        self._members = members
        self._names: dict[int, str] = {}
        self._reactor = reactor
        self._variables = node_variables(config)
        self._problems: Sequence[str] = check_programs(config.hooks)
        self._hooks = [self._make_hook(index, hook) for index, hook in enumerate(config.hooks)]
        self._former: list[Hook] = []  # hooks removed by a reload that are still busy
        self._former_id: Callable[[int], int] = lambda node_id: node_id
        self._unsubscribe: Callable[[], None] = lambda: None

    def _make_hook(self, index: int, config: HookConfig) -> Hook:
        return Hook(index, config, self._variables, self._reactor, self._problems[index])

    def start(self, events: EventLog, former_id: Callable[[int], int] = lambda node_id: node_id) -> None:
        """Subscribe to the node's events.

        :param former_id: returns the ID that a member had before a restore, by which a hook may still select it.
        """
        self._former_id = former_id
        self._warn()
        self._unsubscribe = events.subscribe(self._on_event)

    def use(self, hooks: Sequence[HookConfig], problems: Sequence[str]) -> None:
        """Switch to a new list of hooks. Removed hooks still process the events that they have queued.

        :param problems: the result of :func:`check_programs` for ``hooks``.
        """
        self._problems = problems
        before = self._hooks
        same = {index for index, (hook, config) in enumerate(zip(before, hooks, strict=False)) if hook.config == config}
        self._hooks = [
            before[index] if index in same else self._make_hook(index, hook) for index, hook in enumerate(hooks)
        ]
        others = [hook for index, hook in enumerate(before) if index not in same]
        self._former = [hook for hook in (*self._former, *others) if hook.is_busy]
        self._warn()

    def _warn(self) -> None:
        for flaw in _describe(self._problems):
            log.warn("{flaw}; the hook will still be tried on each event", flaw=flaw)

    def _on_event(self, event: Event) -> None:
        # Former members keep their names.
        self._names.update({node_id: name for name, node_id in self._members.items()})
        name = self._names.get(event["node_id"], "")
        details = cast(Event, {**event, "node_name": name, "told_by": self._node_id})
        as_before = cast(Event, {**event, "node_id": self._former_id(event["node_id"])})
        for hook in self._hooks:
            if hook.matches(event) or hook.matches(as_before):
                hook.enqueue(details)

    async def stop(self) -> None:
        """Process the queued events. After :data:`STOP_S`, drop the rest and terminate running commands."""
        self._unsubscribe()
        limit = self._reactor.callLater(STOP_S, self._abort_all)
        await gatherResults([hook.idle() for hook in (*self._hooks, *self._former)])
        if limit.active():
            limit.cancel()

    def _abort_all(self) -> None:
        for hook in (*self._hooks, *self._former):
            hook.abort()

    def documents(self, with_output: bool = True) -> list[HookStatus]:
        """Return each hook's JSON object for ``status``. See :meth:`Hook.to_json`."""
        return [hook.to_json(with_output) for hook in self._hooks]


class Hook:
    """One configured hook, which runs its command for each matching event, one event at a time and in order."""

    def __init__(
        self, index: int, config: HookConfig, variables: Mapping[str, str], reactor: Any, problem: str
    ) -> None:
        self.config = config
        self._name = f"hooks[{index}] ({config.command[0]})"
        self._variables = variables
        self._reactor = reactor
        self._waiting: deque[Event] = deque()
        self._process: CommandProcess | None = None
        self._idle: Deferred[None] | None = None
        self._done = self._failed = self._dropped = 0
        self._dropped_in_a_row = 0
        self._problem = problem
        self._last_line = ""
        self._since_s = reactor.seconds()

    def matches(self, event: Event) -> bool:
        """Return whether the command should run for ``event``."""
        config = self.config
        is_kind = event["kind"] in config.events or ANY_EVENT in config.events
        return is_kind and config.member in (None, event["node_id"])

    def enqueue(self, event: Event) -> None:
        """Queue an event. The command runs for it after the earlier events."""
        if len(self._waiting) >= WAITING_MAX:
            if not self._dropped_in_a_row:
                log.warn(
                    "{hook} is too slow: {count} events are queued; dropping the oldest",
                    hook=self._name,
                    count=WAITING_MAX,
                )
            self._waiting.popleft()
            self._dropped_in_a_row += 1
        self._waiting.append(event)
        self._run_next_soon()

    def _run_next_soon(self) -> None:
        # Events are emitted during a step of the core, and starting a process takes a millisecond or two.
        self._reactor.callLater(0, self._run_next)

    def _run_next(self) -> None:
        if self._process is not None:
            return
        if self._waiting:
            event = self._waiting.popleft()
            config, variables = self.config, {**_event_variables(event), **self._variables}
            stdin = f"{_json(event)}\n".encode()
            command = CommandSpec(config.command, config.folder, config.timeout_s, stdin, variables)
            self._process = CommandProcess(self._reactor, command, partial(self._on_end, event))
            self._process.start()
            return
        if self._dropped_in_a_row:
            log.warn("{hook} skipped {count} events", hook=self._name, count=self._dropped_in_a_row)
            self._dropped, self._dropped_in_a_row = self._dropped + self._dropped_in_a_row, 0
        if self._idle is not None:
            idle, self._idle = self._idle, None
            idle.callback(None)

    def _on_end(self, event: Event, ended: ProcessResult) -> None:
        self._process = None
        self._run_next_soon()
        if not ended.problem:
            self._done += 1
            self._problem = self._last_line = ""
            return
        self._failed += 1
        if not self._problem:
            self._since_s = self._reactor.seconds()
        self._problem, self._last_line = ended.problem, "".join(ended.printed.splitlines()[-1:])
        log.warn(
            "{hook} failed on {event[kind]} of node {event[node_id]} (event {event[id]}): {problem}; "
            "output: {printed!r}",
            hook=self._name,
            event=event,
            problem=ended.problem,
            printed=ended.printed,
        )

    @property
    def is_busy(self) -> bool:
        """Whether a command is running or an event is queued."""
        return self._process is not None or bool(self._waiting)

    def idle(self) -> Deferred[None]:
        """Return a Deferred that fires when no command is running and no event is queued."""
        if not self.is_busy:
            return succeed(None)
        self._idle = Deferred()
        return self._idle

    def abort(self) -> None:
        """Drop the queued events and terminate the running command."""
        self._dropped_in_a_row += len(self._waiting)
        self._waiting.clear()
        if self._process is not None:
            self._process.end("terminated because the node stopped")

    def to_json(self, with_output: bool) -> HookStatus:
        """Return the JSON object for ``status``. It omits the command's arguments, which may contain secrets.

        :param with_output: whether the problem quotes the last line that the failed command printed.
        """
        since_ms = round((self._reactor.seconds() - self._since_s) * 1000)
        return {
            "events": list(self.config.events),
            "member": self.config.member,
            "program": self.config.command[0],
            "running": self._process is not None,
            "waiting": len(self._waiting),
            "problem": quote_output(self._problem, self._last_line) if with_output else self._problem,
            "problem_ms": since_ms if self._problem else None,
            "counters": {"done": self._done, "dropped": self._dropped + self._dropped_in_a_row, "failed": self._failed},
        }


def hook_problems(hooks: Sequence[HookConfig]) -> list[str]:
    """Return the problems with the hooks' programs that can be detected without running them."""
    return _describe(check_programs(hooks))


def check_programs(hooks: Sequence[HookConfig]) -> list[str]:
    """Return why each hook's program cannot be run, or an empty string. This may wait for a disk."""
    return [program_problem(hook.command[0], hook.folder) for hook in hooks]


def _describe(problems: Sequence[str]) -> list[str]:
    return [f"hooks[{index}].command: {flaw}" for index, flaw in enumerate(problems) if flaw]


def _event_variables(event: Mapping[str, object]) -> dict[str, str]:
    """Convert an event to environment variables. Strings are passed unchanged, and other values as JSON."""
    named = {"event" if name == "kind" else name: value for name, value in event.items()}
    return {f"VBCAST_{name.upper()}": _text(value) for name, value in named.items()}


def _text(value: object) -> str:
    if value is None:
        return ""
    return value if isinstance(value, str) else _json(value)


def _json(value: object) -> str:
    return json.dumps(value, default=str)
