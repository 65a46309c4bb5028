"""Tests of the extension of estimated absences, in a simulated cluster."""

from twisted.internet import reactor
from twisted.internet.task import Clock

from tests.adapters.recording_sink import adapter_context
from tests.adapters.test_supervisor import wanted
from tests.node.test_absences import AbsencesCase
from txvbcast.adapters import BUILT_IN, platform_adapter
from txvbcast.adapters.sink import ChangeSink
from txvbcast.adapters.supervisor import LoadedAdapter
from txvbcast.config import InactivityConfig, ProtocolConfig
from txvbcast.node.absence import extension


class ExtensionTests(AbsencesCase):
    def begin(self, plugin: str = "aws", **facts: object) -> None:
        """Report a change whose estimate is 2 s."""
        self.patch(platform_adapter, "STEP_S", 2.0)
        self.seconds = self.absences(2).clock.seconds
        made = BUILT_IN[plugin].make({"argv": ["true"]} if plugin == "command" else {}, adapter_context(reactor))
        adapter = LoadedAdapter(plugin, wanted(plugin, ("device", "migrate_out")), made)
        self.sink = adapter.make_sink(self.world.nodes[2].driver, self.seconds)
        self.sink.connected("the platform")
        self.sink.begin("device", facts, "job", False)

    def standing_after(self, delay_s: float) -> str:
        later_s = self.seconds() + delay_s
        self.until(lambda: self.seconds() > later_s, "the time has passed")
        return self.standing(1, 2)

    def test_absence_outlasts_its_estimate_until_the_adapter_ends_it(self) -> None:
        self.begin()
        self.assertEqual(self.standing_after(8), "inactive")
        self.sink.end("job", "done")
        self.assertEqual([each["outcome"] for each in self.absences(2).documents()], ["done"])

    def test_only_a_copy_is_extended_for_another_member(self) -> None:
        self.begin(expected_s=1.0)
        for kind in ("device", "migrate_out"):
            self.sink.begin(kind, {}, kind, False, member=3)
        self.world.run(12.0)
        self.assertEqual((self.sink.in_progress(), self.standing(1, 3)), (("migrate_out",), "inactive"))

    def test_absence_expires_after_the_limit(self) -> None:
        self.patch(platform_adapter, "LIMIT_S", 4.0)
        self.begin()
        self.assertEqual([self.standing_after(4) for _ in range(2)], ["inactive", "normal"])

    def test_absence_expires_while_the_platform_is_unreachable(self) -> None:
        self.begin()
        self.sink.lost("connection refused")
        self.assertEqual(self.standing_after(4), "normal")

    def test_closed_sink_extends_nothing(self) -> None:
        self.begin()
        self.sink.close()
        self.assertEqual(self.standing_after(4), "normal")

    def test_duration_from_the_platform_is_not_extended(self) -> None:
        self.begin(expected_s=2.0)
        self.assertEqual(self.standing_after(4), "normal")

    def test_absence_of_another_adapter_is_not_extended(self) -> None:
        self.begin("command")
        self.assertEqual(self.standing_after(4), "normal")

    def test_polled_operation_keeps_most_of_its_length_in_reserve(self) -> None:
        self.begin("vmware", expected_s=60.0)
        for _ in range(6):
            self.world.run(5.0)
            (absence,) = self.absences(2).in_progress()
            self.assertGreater(absence["expected_ms"] - absence["elapsed_ms"], 47_000)


class RequestedExtensionTests(AbsencesCase):
    """A user's adapter asks for extensions. Estimates and steps are 2 s."""

    config = ProtocolConfig(1, (), inactivity=InactivityConfig(max_s=12.0))

    def make_sink(self, adapter: object = None) -> ChangeSink:
        self.patch(extension, "JOB_STEP_S", 2.0)
        self.sink = ChangeSink(self.world.nodes[2].driver, "own", ("device",), self.absences(2).clock.seconds, adapter)
        return self.sink

    def after(self, delay_s: float) -> tuple[str, ...]:
        self.world.run(delay_s)
        return self.sink.in_progress()

    def test_changes_that_ask_last_until_the_maximum(self) -> None:
        self.make_sink().begin("device", {"expected_s": 1}, "own", False, extend=True)
        for source_id in ("later", "never"):
            self.sink.begin("device", {}, source_id, False)
        self.sink.begin("device", {}, "later", False, extend=True)
        self.assertEqual([self.after(11), self.after(3)], [("own", "later"), ()])

    def test_absence_of_another_member_lasts_until_the_platform_is_lost(self) -> None:
        self.make_sink().begin("device", {}, "job", True, member=3, extend=True)
        self.assertEqual((self.after(6), self.standing(1, 3)), (("job",), "inactive"))
        self.sink.lost("connection refused")
        self.assertEqual(self.after(3.5), ())

    def test_program_keeps_its_extensions_after_an_invalid_line_but_must_report_again_after_its_exit(self) -> None:
        adapter = BUILT_IN["command"].make({"argv": ["true"]}, adapter_context(Clock()))
        self.patch(adapter, "_start_program", lambda: None)
        adapter.start(self.make_sink(adapter))
        for source_id in (b"a", b"b"):
            adapter.on_line(b'{"event": "begin", "id": "%s", "kind": "device", "extend": true}' % source_id)
        adapter.on_line(b"still working")
        self.assertEqual(self.after(4), ("a", "b"))
        adapter.on_end("exited with status 1")
        adapter.on_line(b'{"event": "update", "id": "b"}')
        self.assertEqual(self.after(4), ("b",))
