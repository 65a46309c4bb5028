"""Tests of loading, starting and stopping a node's adapters."""

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from twisted.plugin import getPlugins
from twisted.trial import unittest
from zope.interface import implementer
from zope.interface.verify import verifyObject

from tests.adapters.recording_sink import adapter_context
from tests.adapters.test_sink import RecordingNode
from txvbcast import plugins
from txvbcast.adapters import BUILT_IN, BuiltIn, pause
from txvbcast.adapters import supervisor as module
from txvbcast.adapters.supervisor import AdapterSupervisor
from txvbcast.config import PluginConfig
from txvbcast.errors import ConfigError
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeAdapterFactory, IChangeSink


@implementer(IChangeAdapter)
class FakeAdapter:
    """A fake adapter whose ``start`` and ``stop`` run callbacks set by the test."""

    kinds: tuple[str, ...] = ("freeze", "snapshot")

    def __init__(self, options: Mapping[str, object], given: AdapterContext) -> None:
        self.options = options
        self.given = given
        self.sinks: list[Any] = []
        self.stops = 0
        self.on_start: Callable[[IChangeSink], object] = lambda sink: None
        self.on_stop: Callable[[], Deferred[None] | None] = lambda: None

    def start(self, sink: IChangeSink) -> None:
        self.sinks.append(sink)
        self.on_start(sink)

    def stop(self) -> Deferred[None] | None:
        self.stops += 1
        return self.on_stop()


@implementer(IChangeAdapterFactory)
class Factory:
    """A factory that records the fake adapters it creates."""

    plugin = "told"

    def __init__(self) -> None:
        self.made: list[FakeAdapter] = []

    def make(self, options: Mapping[str, object], given: AdapterContext) -> Any:
        """Create a fake adapter, unless the options ask for another result or an error."""
        if "instead" in options:
            return options["instead"]
        if options.get("refused"):
            raise ValueError("refused: expected no such thing")
        self.made.append(FakeAdapter(options, given))
        return self.made[-1]


def wanted(plugin: str = "told", kinds: tuple[str, ...] = (), **options: object) -> PluginConfig:
    """Return an item for the configuration's ``adapters`` list."""
    return PluginConfig(name=plugin, plugin=plugin, options=options, kinds=kinds)


class SupervisorTests(unittest.SynchronousTestCase):
    """Creating, starting and stopping several adapters together."""

    def setUp(self) -> None:
        self.factory = Factory()
        self.patch(plugins, "getPlugins", lambda interface: [self.factory])
        self.patch(pause, "is_supported", lambda: False)
        self.clock = Clock()
        self.given = adapter_context(self.clock)
        self.node = RecordingNode()

    def started(self, *items: PluginConfig) -> AdapterSupervisor:
        """Create and start a supervisor for these items."""
        adapters = AdapterSupervisor(items, self.given)
        adapters.start(self.node, self.clock.seconds)
        return adapters

    def reasons(self) -> list[str]:
        """Return the reasons of all emitted events."""
        return [call[2] for call in self.node.calls if call[0] == "emit_event"]

    def test_each_adapter_gets_its_options_and_a_unique_name(self) -> None:
        adapters = self.started(wanted(a=1), wanted(kinds=("snapshot",)), wanted())
        first, second, third = self.factory.made
        self.assertEqual((first.options, first.given, second.options), ({"a": 1}, self.given, {}))
        self.assertEqual(
            [(document["adapter"], document["kinds"]) for document in adapters.documents()],
            [("told", ["freeze", "snapshot"]), ("told-2", ["snapshot"]), ("told-3", ["freeze", "snapshot"])],
        )
        third.sinks[0].connected("somewhere")
        self.assertEqual(self.reasons(), ["adapter told-3: connected to somewhere"])
        self.assertEqual(adapters.documents()[2]["state"], "connected")

    def test_supervisor_without_adapters_starts_and_stops(self) -> None:
        adapters = self.started()
        self.assertEqual(adapters.documents(), [])
        self.successResultOf(Deferred.fromCoroutine(adapters.stop()))

    def test_invalid_item_is_rejected_with_its_index(self) -> None:
        silent = FakeAdapter({}, self.given)
        silent.kinds = ()
        for item, text in (
            (wanted("nothing"), "adapters[1]: there is no plugin 'nothing'; expected one of: aws, azure, "),
            (wanted(refused=True), "adapters[1]: invalid options for plugin 'told': refused: expected no such thing"),
            (
                wanted(kinds=("freeze", "vcpu")),
                (
                    "adapters[1]: invalid options for plugin 'told': kinds: "
                    "this adapter does not support 'vcpu'; supported kinds: freeze, snapshot"
                ),
            ),
            (wanted(kinds=("vcpu",), instead=silent), "does not support 'vcpu'; supported kinds: none"),
            (wanted(instead=object()), "adapters[1]: plugin 'told' did not create a valid IChangeAdapter: "),
        ):
            with self.assertRaises(ConfigError) as caught:
                AdapterSupervisor([wanted(), item], self.given)
            self.assertIn(text, str(caught.exception))

    def test_adapter_that_fails_to_start_is_lost_and_others_run(self) -> None:
        adapters = AdapterSupervisor([wanted(), wanted()], self.given)
        self.factory.made[0].on_start = lambda sink: [][1]
        adapters.start(self.node, self.clock.seconds)
        self.assertEqual(len(self.flushLoggedErrors(IndexError)), 1)
        self.assertEqual(
            self.reasons(), ["adapter told: failed to start (see this node's log): list index out of range"]
        )
        self.assertEqual([document["state"] for document in adapters.documents()], ["lost", "starting"])
        self.successResultOf(Deferred.fromCoroutine(adapters.stop()))
        self.assertEqual([adapter.stops for adapter in self.factory.made], [1, 1])

    def test_stop_waits_for_all_adapters_and_ignores_later_reports(self) -> None:
        adapters = self.started(wanted(), wanted())
        stopped: Deferred[None] = Deferred()
        self.factory.made[0].on_stop = lambda: stopped
        stopping = Deferred.fromCoroutine(adapters.stop())
        self.assertNoResult(stopping)
        self.factory.made[0].sinks[0].connected("somewhere")
        self.assertEqual(self.reasons(), [])
        stopped.callback(None)
        self.successResultOf(stopping)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_failing_or_hanging_adapter_does_not_block_stop(self) -> None:
        adapters = self.started(wanted(), wanted(), wanted())
        self.factory.made[0].on_stop = lambda: [][1]
        self.factory.made[1].on_stop = Deferred
        stopping = Deferred.fromCoroutine(adapters.stop())
        self.clock.advance(module.STOP_S_MAX - 0.01)
        self.assertNoResult(stopping)
        self.clock.advance(0.01)
        self.successResultOf(stopping)
        self.assertEqual([adapter.stops for adapter in self.factory.made], [1, 1, 1])
        self.assertEqual(len(self.flushLoggedErrors(IndexError)), 1)
        self.assertEqual(len(self.flushLoggedErrors()), 1)

    def test_start_after_stop_does_nothing(self) -> None:
        adapters = AdapterSupervisor([wanted()], self.given)
        self.successResultOf(Deferred.fromCoroutine(adapters.stop()))
        adapters.start(self.node, self.clock.seconds)
        self.assertEqual((self.factory.made[0].sinks, self.factory.made[0].stops), ([], 0))

    def test_remaining_adapters_do_not_start_if_first_stops_node(self) -> None:
        adapters = AdapterSupervisor([wanted(), wanted()], self.given)
        self.factory.made[0].on_start = lambda sink: sink.stop_node("it is a clone")
        self.patch(self.node, "stop_for", lambda reason: Deferred.fromCoroutine(adapters.stop()))
        adapters.start(self.node, self.clock.seconds)
        self.assertEqual([adapter.sinks != [] for adapter in self.factory.made], [True, False])
        self.assertEqual([adapter.stops for adapter in self.factory.made], [1, 0])


class PauseTests(unittest.SynchronousTestCase):
    """The ``pause`` adapter, which every node runs."""

    def setUp(self) -> None:
        self.patch(plugins, "getPlugins", lambda interface: [Factory()])
        self.given = adapter_context(MemoryReactorClock(), self.mktemp())

    def names(self, *items: PluginConfig) -> list[object]:
        """Return the names of the adapters that a node with these items runs."""
        adapters = AdapterSupervisor(items, self.given)
        adapters.start(RecordingNode(), self.given.reactor.seconds)
        self.successResultOf(Deferred.fromCoroutine(adapters.stop()))
        return [document["adapter"] for document in adapters.documents()]

    def test_pause_is_added_after_configured_adapters(self) -> None:
        self.assertEqual(self.names(), ["pause"])
        self.assertEqual(self.names(wanted(), wanted()), ["told", "told-2", "pause"])

    def test_configured_pause_uses_its_options_and_is_not_added_again(self) -> None:
        self.assertEqual(self.names(wanted("pause", uevents=False)), ["pause"])
        with self.assertRaisesRegex(ConfigError, r"adapters\[0\]: invalid options for plugin 'pause': interval: "):
            AdapterSupervisor([wanted("pause", interval="1ms")], self.given)

    def test_unsupported_system_omits_pause_unless_configured(self) -> None:
        self.patch(pause, "is_supported", lambda: False)
        self.assertEqual(self.names(), [])
        with self.assertRaisesRegex(ConfigError, "this adapter requires Linux"):
            AdapterSupervisor([wanted("pause")], self.given)


class BuiltInTests(unittest.SynchronousTestCase):
    """The factories of the built-in adapters."""

    def test_factories_provide_interface_and_match_their_names(self) -> None:
        for name, factory in BUILT_IN.items():
            self.assertTrue(verifyObject(IChangeAdapterFactory, factory))
            self.assertEqual(factory.plugin, name)

    def test_make_imports_module_named_after_plugin(self) -> None:
        adapter = BuiltIn("pause").make({}, adapter_context(Clock()))
        self.assertTrue(verifyObject(IChangeAdapter, adapter))
        self.assertEqual(type(adapter).__module__, "txvbcast.adapters.pause")

    def test_missing_library_is_reported_with_link_to_docs(self) -> None:
        with self.assertRaisesRegex(
            ValueError,
            "needs a library that is not installed: No module named .*; see docs/adapters/carrier_pigeon.md",
        ):
            BuiltIn("carrier_pigeon").make({}, adapter_context(Clock()))

    def test_built_in_adapters_are_not_twisted_plugins(self) -> None:
        self.assertEqual([found.plugin for found in getPlugins(IChangeAdapterFactory) if found.plugin in BUILT_IN], [])


class ReloadTests(unittest.SynchronousTestCase):
    """Replacing the adapters of a running node."""

    setUp = SupervisorTests.setUp
    started = SupervisorTests.started

    def test_only_added_and_changed_adapters_are_started(self) -> None:
        adapters = self.started(wanted(a=1), wanted(a=2))
        adapters.use(adapters.prepare([wanted(a=1), wanted(a=3), wanted(a=4)]))
        found = [(each.options["a"], len(each.sinks), each.stops) for each in self.factory.made]
        self.assertEqual(found, [(1, 1, 0), (2, 1, 1), (3, 1, 0), (4, 1, 0)])
        self.assertEqual([each["adapter"] for each in adapters.documents()], ["told", "told-2", "told-3"])

    def test_invalid_adapter_changes_nothing(self) -> None:
        adapters = self.started(wanted())
        self.assertRaises(ConfigError, adapters.prepare, [wanted(refused=True)])
        self.assertEqual((self.factory.made[0].stops, len(adapters.documents())), (0, 1))

    def test_changes_of_a_removed_adapter_are_ended(self) -> None:
        adapters = self.started(wanted())
        (sink,) = self.factory.made[0].sinks
        sink.begin("freeze", {}, "first", False)
        self.assertEqual(sink.in_progress(), ("first",))
        adapters.use(adapters.prepare([]))
        self.assertEqual((sink.in_progress(), adapters.documents()), ((), []))

    def test_only_the_latest_replacement_starts_once_the_old_adapter_has_stopped(self) -> None:
        adapters, stopped = self.started(wanted(a=1)), Deferred()
        self.factory.made[0].on_stop = lambda: stopped
        for number in (2, 3):
            adapters.use(adapters.prepare([wanted(a=number)]))
        self.assertEqual([len(each.sinks) for each in self.factory.made], [1, 0, 0])
        stopped.callback(None)
        self.assertEqual([len(each.sinks) for each in self.factory.made], [1, 0, 1])

    def test_shutdown_during_a_replacement_waits_for_it_and_starts_nothing(self) -> None:
        adapters, stopped = self.started(wanted(a=1)), Deferred()
        self.factory.made[0].on_stop = lambda: stopped
        adapters.use(adapters.prepare([wanted(a=2)]))
        stopping = Deferred.fromCoroutine(adapters.stop())
        self.assertNoResult(stopping)
        stopped.callback(None)
        self.successResultOf(stopping)
        self.assertEqual([(len(each.sinks), each.stops) for each in self.factory.made], [(1, 1), (0, 0)])
