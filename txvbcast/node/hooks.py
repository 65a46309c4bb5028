"""Hooks: commands that this node runs when something happens in the cluster."""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults, succeed
from twisted.logger import Logger

from txvbcast.config import ANY_EVENT, Config, HookConfig
from txvbcast.config.addresses import reached_by
from txvbcast.node.event_log import Event, EventLog
from txvbcast.node.hook_process import HookProcess, HookResult

log = Logger()

#: Events that may wait for one hook; when there are more the oldest are dropped.
WAITING_MAX: Final = 1000
#: A stopping node lets its hooks go on for so long, before it ends their commands.
STOP_S: Final = 5.0


class Hooks:
    """All hooks of a node.

    :param members: the id of each member's name, kept up to date by the owner.
    :param reactor: processes and timers.
    """

    def __init__(self, config: Config, members: Mapping[str, int], reactor: Any) -> None:
        self._node_id = config.node_id
        self._members = members
        self._names: dict[int, str] = {}
        self._reactor = reactor
        loopback = "::1" if ":" in config.listen.http.host else "127.0.0.1"
        self._variables = {"VBCAST_NODE": reached_by(str(config.listen.http), loopback)}
        self._hooks = [self._made(place, hook) for place, hook in enumerate(config.hooks)]
        self._former: list[Hook] = []  # which have still something to do
        self._unsubscribe: Callable[[], None] = lambda: None

    def _made(self, place: int, config: HookConfig) -> Hook:
        return Hook(place, config, self._variables, self._reactor)

    def start(self, events: EventLog) -> None:
        """Heed the events from now on."""
        self._warn()
        self._unsubscribe = events.subscribe(self._on_event)

    def use(self, hooks: Sequence[HookConfig]) -> None:
        """Have these hear of all events to come; what the others have heard of is done all the same."""
        before = self._hooks
        same = {place for place, (hook, config) in enumerate(zip(before, hooks, strict=False)) if hook.config == config}
        self._hooks = [before[place] if place in same else self._made(place, hook) for place, hook in enumerate(hooks)]
        others = [hook for place, hook in enumerate(before) if place not in same]
        self._former = [hook for hook in (*self._former, *others) if hook.is_busy]
        self._warn()

    def _warn(self) -> None:
        for flaw in flaws([hook.config for hook in self._hooks]):
            log.warn("{flaw}; it is tried all the same when something happens", flaw=flaw)

    def _on_event(self, event: Event) -> None:
        self._names.update({node_id: name for name, node_id in self._members.items()})  # of former members too
        node_id = event["node_id"]
        name = self._names.get(node_id, "") if isinstance(node_id, int) else ""
        told = {**event, "node_name": name, "told_by": self._node_id}
        for hook in self._hooks:
            if hook.hears(event):
                hook.tell(told)

    async def stop(self) -> None:
        """Tell what there is to tell; whatever takes longer than :data:`STOP_S` is dropped, or ended."""
        self._unsubscribe()
        limit = self._reactor.callLater(STOP_S, self._give_up)
        await gatherResults([hook.idle() for hook in (*self._hooks, *self._former)])
        if limit.active():
            limit.cancel()

    def _give_up(self) -> None:
        for hook in (*self._hooks, *self._former):
            hook.give_up()

    def documents(self) -> list[Mapping[str, object]]:
        """Every hook's state, for ``status``."""
        return [hook.to_json() for hook in self._hooks]


class Hook:
    """An item of ``hooks``: its command is run for one event after the other."""

    def __init__(self, place: int, config: HookConfig, variables: Mapping[str, str], reactor: Any) -> None:
        self.config = config
        self._name = f"hooks[{place}] ({config.command[0]})"
        self._variables = variables
        self._reactor = reactor
        self._waiting: deque[Event] = deque()
        self._run: HookProcess | None = None
        self._idle: Deferred[None] | None = None
        self._done = self._failed = self._dropped = 0
        self._dropped_in_a_row = 0
        self._problem = _flaw(config)
        self._since_s = reactor.seconds()

    def hears(self, event: Event) -> bool:
        """Whether the command is to be run for that event."""
        config = self.config
        is_kind = event["kind"] in config.events or ANY_EVENT in config.events
        return is_kind and config.member in (None, event["node_id"])

    def tell(self, event: Event) -> None:
        """Run the command for it as soon as it has done with those before."""
        if len(self._waiting) >= WAITING_MAX:
            if not self._dropped_in_a_row:
                log.warn(
                    "{hook} is too slow: {count} events wait, and the oldest are dropped",
                    hook=self._name,
                    count=WAITING_MAX,
                )
            self._waiting.popleft()
            self._dropped_in_a_row += 1
        self._waiting.append(event)
        self._go_on_soon()

    def _go_on_soon(self) -> None:
        # Events come in the middle of a step of the core, and to start a process takes a millisecond or two.
        self._reactor.callLater(0, self._go_on)

    def _go_on(self) -> None:
        if self._run is not None:
            return
        if self._waiting:
            event = self._waiting.popleft()
            self._run = HookProcess(self._reactor, self.config, event, self._variables, partial(self._on_end, event))
            self._run.start()
            return
        if self._dropped_in_a_row:
            log.warn("{hook} was not run for {count} events", hook=self._name, count=self._dropped_in_a_row)
            self._dropped, self._dropped_in_a_row = self._dropped + self._dropped_in_a_row, 0
        if self._idle is not None:
            idle, self._idle = self._idle, None
            idle.callback(None)

    def _on_end(self, event: Event, ended: HookResult) -> None:
        self._run = None
        self._go_on_soon()
        if not ended.problem:
            self._done += 1
            self._problem = ""
            return
        self._failed += 1
        if not self._problem:
            self._since_s = self._reactor.seconds()
        self._problem = ": ".join([ended.problem, *ended.printed.splitlines()[-1:]])
        log.warn(
            "{hook} has failed on {event[kind]} of node {event[node_id]} (event {event[id]}): {problem}; "
            "it has printed {printed!r}",
            hook=self._name,
            event=event,
            problem=ended.problem,
            printed=ended.printed,
        )

    @property
    def is_busy(self) -> bool:
        """Whether a command runs, or an event waits."""
        return self._run is not None or bool(self._waiting)

    def idle(self) -> Deferred[None]:
        """Fires when no command runs and no event waits."""
        if not self.is_busy:
            return succeed(None)
        self._idle = Deferred()
        return self._idle

    def give_up(self) -> None:
        """Drop the events that wait, and end the command."""
        self._dropped_in_a_row += len(self._waiting)
        self._waiting.clear()
        if self._run is not None:
            self._run.end("the node has stopped before it ended")

    def to_json(self) -> Mapping[str, object]:
        """For ``status``, ready for JSON; of the command only the program, since arguments may be secrets."""
        since_ms = round((self._reactor.seconds() - self._since_s) * 1000)
        return {
            "events": list(self.config.events),
            "member": self.config.member,
            "program": self.config.command[0],
            "running": self._run is not None,
            "waiting": len(self._waiting),
            "problem": self._problem,
            "problem_ms": since_ms if self._problem else None,
            "counters": {"done": self._done, "dropped": self._dropped + self._dropped_in_a_row, "failed": self._failed},
        }


def flaws(hooks: Sequence[HookConfig]) -> list[str]:
    """What is wrong with the programs of hooks, as far as that can be seen before they are run."""
    found = [(place, _flaw(hook)) for place, hook in enumerate(hooks)]
    return [f"hooks[{place}].command: {flaw}" for place, flaw in found if flaw]


def _flaw(hook: HookConfig) -> str:
    program = hook.command[0]
    if "/" not in program:
        return "" if shutil.which(program) else f"there is no program {program!r} in PATH"
    path = os.path.join(hook.folder, program)
    if not os.path.exists(path):
        return f"there is no program {path!r}"
    is_program = os.path.isfile(path) and os.access(path, os.X_OK)
    return "" if is_program else f"{path!r} is not a file that can be executed"
