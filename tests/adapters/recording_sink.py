"""A sink that records an adapter's calls, for testing adapters without a node."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.config import CHANGE_KINDS
from txvbcast.core.base.notice import Notice
from txvbcast.interfaces import AdapterContext, Clearance, IChangeSink


@implementer(IChangeSink)
class RecordingSink:
    """An :class:`IChangeSink` that records each call.

    :ivar kinds: the configured kinds of VM change; all of them by default.
    :ivar calls: the calls in order, each as a tuple that starts with the method's name.
    :ivar begun: the Deferred that ``begin`` returned, by source ID. Fire it with a Clearance to let the platform
        proceed.
    :ivar flags: the flags, such as ``extend``, of each call of ``begin``.
    """

    def __init__(self) -> None:
        self.kinds: tuple[str, ...] = CHANGE_KINDS
        self.calls: list[tuple[Any, ...]] = []
        self.begun: dict[str, Deferred[Clearance]] = {}
        self.flags: list[set[str]] = []
        self._in_progress: list[str] = []
        self._waiting: list[tuple[Callable[[], bool], Deferred[None]]] = []

    def begin(
        self,
        kind: str,
        facts: Mapping[str, object],
        source_id: str,
        holdable: bool,
        sequence: int | None = None,
        hold_s: float | None = None,
        member: int | None = None,
        **flags: bool,
    ) -> Deferred[Clearance]:
        self.flags.append({name for name, is_set in flags.items() if is_set})
        go: Deferred[Clearance] = Deferred()
        if source_id not in self._in_progress:
            self._in_progress.append(source_id)
        self.begun[source_id] = go
        extra = {"hold_s": hold_s, "member": member}
        self._add("begin", kind, dict(facts), source_id, holdable, {k: v for k, v in extra.items() if v is not None})
        return go

    def update(self, source_id: str, facts: Mapping[str, object], sequence: int | None = None) -> None:
        self._add("update", source_id, dict(facts))

    def end(self, source_id: str, outcome: str, sequence: int | None = None) -> None:
        if source_id in self._in_progress:
            self._in_progress.remove(source_id)
        self._add("end", source_id, outcome)

    def in_progress(self) -> tuple[str, ...]:
        return tuple(self._in_progress)

    under_way = in_progress

    def connected(self, where: str) -> None:
        self._add("connected", where)

    def lost(self, problem: str) -> None:
        self._add("lost", problem)

    def paused(self, pause_s: float, evidence: str, loaded: bool = False) -> None:
        """Record a pause, under the name ``loaded`` if the VM was restored from a VM snapshot."""
        self._add("loaded" if loaded else "paused", pause_s, evidence)

    def doubted(self, evidence: str) -> None:
        self._add("doubted", evidence)

    def stop_node(self, reason: str) -> None:
        self._add("stop_node", reason)

    def names(self, *but: str) -> list[str]:
        """Return the names of the methods called, in order, except those in ``but``."""
        return [call[0] for call in self.calls if call[0] not in but]

    def of(self, name: str) -> list[tuple[Any, ...]]:
        """Return the arguments of each call to one method."""
        return [call[1:] for call in self.calls if call[0] == name]

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires once ``condition`` is true. It is checked now and after each call."""
        waiting: Deferred[None] = Deferred()
        if condition():
            waiting.callback(None)
        else:
            self._waiting.append((condition, waiting))
        return waiting

    def until_called(self, name: str, times: int = 1) -> Deferred[None]:
        """Return a Deferred that fires once a method has been called ``times`` times."""
        return self.until(lambda: len(self.of(name)) >= times)

    def _add(self, *call: Any) -> None:
        self.calls.append(call)
        ready = [waiting for condition, waiting in self._waiting if condition()]
        self._waiting = [pair for pair in self._waiting if pair[1] not in ready]
        for waiting in ready:
            waiting.callback(None)


def adapter_context(reactor: Any, data_dir: Path | str = ".", **changes: Any) -> AdapterContext:
    """Return the adapter context of node 1 ("node1") in a cluster of three."""
    values: dict[str, Any] = {
        "reactor": reactor,
        "node_id": 1,
        "node_name": "node1",
        "members": {"node1": 1, "node2": 2, "node3": 3},
        "data_dir": Path(data_dir),
    }
    return AdapterContext(**{**values, **changes})


def step_of(adapter: Any, source_id: str, is_connected: bool = True) -> float | None:
    """Return the step by which a built-in adapter would have a VM change extended now, if any."""
    extension = adapter.extension(source_id, Notice("freeze", {}, "test", False, policy=adapter.policy), is_connected)
    return extension and extension.step_s
