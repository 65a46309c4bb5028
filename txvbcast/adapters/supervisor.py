"""Create a node's adapters from its configuration, and start and stop them together."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, DeferredLock, gatherResults, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.adapters import BUILT_IN, pause
from txvbcast.adapters.sink import ChangeSink, SinkHost
from txvbcast.config import PluginConfig
from txvbcast.config.own_kinds import own_kinds
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeAdapterFactory
from txvbcast.plugins import make
from txvbcast.wire.status import AdapterStatus

log = Logger()

#: Seconds that a stopping node waits for an adapter to stop.
STOP_S_MAX = 5.0
#: Every node runs the ``pause`` adapter, because no other adapter detects unannounced pauses.
PAUSE: Final = PluginConfig("pause", "pause")


@attrs.frozen(eq=False)
class LoadedAdapter:
    """An adapter, with its item in the configuration and its unique name. It is started at most once."""

    name: str
    config: PluginConfig
    adapter: IChangeAdapter

    def make_sink(self, node: SinkHost, seconds: Callable[[], float]) -> ChangeSink:
        """Create the sink that receives this adapter's reports."""
        kinds = self.config.kinds or tuple(self.adapter.kinds)
        return ChangeSink(node, self.name, kinds, seconds, self.adapter, self.config.plugin)


class AdapterSupervisor:
    """Creates, starts and stops a node's adapters.

    The ``pause`` adapter is added automatically if the configuration does not list it.

    :raises ConfigError: an adapter cannot be loaded, or rejects its options or kinds.
    """

    def __init__(self, wanted: Sequence[PluginConfig], context: AdapterContext) -> None:
        self._context = context
        self._reactor = context.reactor
        self._adapters: Sequence[LoadedAdapter] = ()
        self._started: dict[LoadedAdapter, ChangeSink] = {}
        self._make_sink: Callable[[LoadedAdapter], ChangeSink] | None = None
        self._switching = DeferredLock()
        self._stopped = False
        self._adapters = self.prepare(wanted)

    def prepare(self, wanted: Sequence[PluginConfig]) -> list[LoadedAdapter]:
        """Return the adapters for :meth:`use`: the current ones that are unchanged, and new ones. Any thread may call.

        :raises ConfigError: a new adapter cannot be loaded, or rejects its options or kinds.
        """
        prepared = []
        names: Counter[str] = Counter()
        for index, each in enumerate([*wanted, *_implicit_adapters(wanted)]):
            names[each.plugin] += 1
            name = each.plugin if names[each.plugin] == 1 else f"{each.plugin}-{names[each.plugin]}"
            same = next((old for old in self._adapters if (old.name, old.config) == (name, each)), None)
            prepared.append(same or LoadedAdapter(name, each, load(index, each, self._context)))
        return prepared

    def use(self, adapters: Sequence[LoadedAdapter]) -> None:
        """Stop the adapters that are not listed, and then start the new ones, which may need the same resources."""
        self._adapters = adapters
        if not self._switching.waiting and not self._stopped:  # a switch that has yet to begin uses the latest list
            self._switching.run(self._switch)

    async def _switch(self) -> None:
        removed = [each for each in self._started if each not in self._adapters]
        for sink in (self._started[each] for each in removed):
            for source_id in sink.in_progress():  # nothing would report their end, so the node would be marked failed
                sink.end(source_id, "cancelled")
        await self._stop_all(removed)
        for each in removed:
            del self._started[each]
        if not self._switching.waiting:  # otherwise the list has changed again
            self._start_missing()

    def start(self, node: SinkHost, seconds: Callable[[], float]) -> None:
        """Start the adapters in order.

        If an adapter stops the node while starting, the later adapters are not started.
        """
        self._make_sink = lambda each: each.make_sink(node, seconds)
        self._start_missing()

    def _start_missing(self) -> None:
        for each in self._adapters:
            if self._make_sink is not None and not self._stopped and each not in self._started:
                sink = self._started[each] = self._make_sink(each)
                maybeDeferred(each.adapter.start, sink).addErrback(self._cannot_start, sink)

    async def stop(self) -> None:
        """Stop all adapters, after any that a reload is stopping. Each gets at most :data:`STOP_S_MAX` seconds."""
        self._stopped = True
        for sink in self._started.values():
            sink.close()
        await self._switching.run(lambda: self._stop_all(list(self._started)))

    def _stop_all(self, adapters: Sequence[LoadedAdapter]) -> Deferred[list[Any]]:
        for each in adapters:
            self._started[each].close()
        return gatherResults([self._stop_adapter(each.adapter, self._started[each]) for each in adapters])

    def _stop_adapter(self, adapter: IChangeAdapter, sink: ChangeSink) -> Deferred[Any]:
        stopping: Deferred[Any] = maybeDeferred(adapter.stop)
        stopping.addTimeout(STOP_S_MAX, self._reactor)
        return stopping.addErrback(self._cannot_stop, sink)

    def _cannot_start(self, failure: Failure, sink: ChangeSink) -> None:
        # A bug in one adapter must not affect the other adapters or the node.
        log.failure("adapter {name} failed to start", failure, name=sink.source)
        sink.lost(f"failed to start (see this node's log): {failure.getErrorMessage()}")

    def _cannot_stop(self, failure: Failure, sink: ChangeSink) -> None:
        log.failure("adapter {name} failed to stop", failure, name=sink.source)

    def documents(self) -> list[AdapterStatus]:
        """Return the status of each started adapter as a JSON object."""
        return [self._status(each) for each in self._adapters if each in self._started]

    def machine_change(self) -> str:
        """Return the change of a machine ID that the ``pause`` adapter has seen, or an empty string."""
        adapters = (each.adapter for each in self._adapters)
        return next((each.machine_change for each in adapters if isinstance(each, pause.PauseAdapter)), "")

    def _status(self, loaded: LoadedAdapter) -> AdapterStatus:
        status = self._started[loaded].to_json()
        status["own_kinds"] = own_kinds(loaded.config, self._context.node_name)
        if isinstance(loaded.adapter, pause.PauseAdapter):
            status["generation_sources"] = loaded.adapter.generation_sources
        return status


def _implicit_adapters(wanted: Sequence[PluginConfig]) -> list[PluginConfig]:
    """Return the default ``pause`` adapter, unless it is already configured or this system does not support it."""
    configured = any(each.plugin == PAUSE.plugin for each in wanted)
    return [PAUSE] if pause.is_supported() and not configured else []


def load(index: int, wanted: PluginConfig, context: AdapterContext) -> IChangeAdapter:
    """Create the adapter for the item at ``index`` in the configuration's ``adapters`` list.

    :raises ConfigError: the plugin does not exist, rejects its options, does not support a configured kind, or returns
        something that is not an adapter.
    """
    where = f"adapters[{index}]"
    adapter: IChangeAdapter = make(
        where,
        wanted,
        BUILT_IN,
        IChangeAdapterFactory,
        IChangeAdapter,
        lambda factory: _make(factory, wanted, context),
    )
    return adapter


def _make(factory: IChangeAdapterFactory, wanted: PluginConfig, context: AdapterContext) -> IChangeAdapter:
    adapter = factory.make(wanted.options, context)
    for kind in wanted.kinds:
        if kind not in adapter.kinds:
            supported = ", ".join(adapter.kinds) or "none"
            raise ValueError(f"kinds: this adapter does not support {kind!r}; supported kinds: {supported}")
    return adapter
