"""Create a node's adapters from its configuration, and start and stop them together."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.adapters import BUILT_IN, pause
from txvbcast.adapters.sink import ChangeSink, SinkHost
from txvbcast.config import PluginConfig
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeAdapterFactory
from txvbcast.plugins import make
from txvbcast.wire.status import AdapterStatus

log = Logger()

#: Seconds that a stopping node waits for an adapter to stop.
STOP_S_MAX = 5.0
#: Every node runs the ``pause`` adapter, because no other adapter detects unannounced pauses.
PAUSE: Final = PluginConfig("pause", "pause")


class AdapterSupervisor:
    """Creates, starts and stops a node's adapters.

    The ``pause`` adapter is added automatically if the configuration does not list it.

    :raises ConfigError: an adapter cannot be loaded, or rejects its options or kinds.
    """

    def __init__(self, wanted: Sequence[PluginConfig], context: AdapterContext) -> None:
        self._adapters: list[tuple[str, tuple[str, ...], IChangeAdapter]] = []
        self._started: list[tuple[IChangeAdapter, ChangeSink]] = []
        self._reactor = context.reactor
        self._stopped = False
        names: Counter[str] = Counter()
        for index, each in enumerate([*wanted, *_implicit_adapters(wanted)]):
            adapter = load(index, each, context)
            names[each.plugin] += 1
            name = each.plugin if names[each.plugin] == 1 else f"{each.plugin}-{names[each.plugin]}"
            self._adapters.append((name, each.kinds or tuple(adapter.kinds), adapter))

    def start(self, node: SinkHost, seconds: Callable[[], float]) -> None:
        """Start the adapters in order.

        If an adapter stops the node while starting, the later adapters are not started.
        """
        for name, kinds, adapter in self._adapters:
            if self._stopped:
                return
            sink = ChangeSink(node, name, kinds, seconds)
            self._started.append((adapter, sink))
            maybeDeferred(adapter.start, sink).addErrback(self._cannot_start, sink)

    async def stop(self) -> None:
        """Stop all adapters, waiting at most :data:`STOP_S_MAX` seconds for them."""
        self._stopped = True
        for _, sink in self._started:
            sink.close()
        await gatherResults([self._stop_adapter(adapter, sink) for adapter, sink in self._started])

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
        return [sink.to_json() for _, sink in self._started]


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
        wanted.plugin,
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
