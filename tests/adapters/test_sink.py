"""Tests of ``ChangeSink`` with a node that records its calls."""

from collections.abc import Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from txvbcast.adapters import sink as sinks
from txvbcast.adapters.sink import ChangeSink
from txvbcast.core.base.notice import Notice
from txvbcast.events import Event, details_of
from txvbcast.interfaces import Clearance, IChangeSink
from txvbcast.node.absence.policy import OPERATOR


class RecordingChange:
    """A fake announced change that records its updates and outcomes. Tests may set ``over`` directly."""

    def __init__(self) -> None:
        self.over = False
        self.facts: list[Mapping[str, object]] = []
        self.outcomes: list[str] = []
        self.waiting: list[Deferred[Clearance]] = []

    @property
    def go(self) -> Deferred[Clearance]:
        """A new Deferred on each access, also appended to ``waiting``."""
        self.waiting.append(Deferred())
        return self.waiting[-1]

    def update(self, facts: Mapping[str, object]) -> None:
        self.facts.append(facts)

    def end(self, outcome: str) -> None:
        self.outcomes.append(outcome)
        self.over = True


class RecordingNode:
    """A fake node that records its calls and the changes announced to it."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.held: list[RecordingChange] = []
        self.refusal = ""

    @property
    def absences(self) -> RecordingNode:
        """This object, which also acts as the change announcer."""
        return self

    def hold(self, notice: Notice, reporter: object = None) -> RecordingChange:
        if self.refusal:
            raise ValueError(self.refusal)
        self.calls.append(("hold", notice))
        self.held.append(RecordingChange())
        return self.held[-1]

    def was_paused(self, pause_s: float, evidence: str, loaded: bool = False) -> None:
        self.calls.append(("was_paused", pause_s, evidence, loaded))

    def mark_disk_untrusted(self, evidence: str) -> None:
        self.calls.append(("mark_disk_untrusted", evidence))

    def stop_for(self, reason: str) -> None:
        self.calls.append(("stop_for", reason))

    def emit_event(self, event: Event) -> None:
        self.calls.append(("emit_event", event["kind"], event["reason"], details_of(event)))


class SinkTests(unittest.SynchronousTestCase):
    """Forwarding, deduplication and validation of an adapter's reports."""

    def setUp(self) -> None:
        self.node = RecordingNode()
        self.clock = Clock()
        self.sink = ChangeSink(self.node, "qmp", ("freeze", "migrate_out"), self.clock.seconds)

    def begin(self, source_id: str = "job", kind: str = "freeze", **more: Any) -> Deferred[Clearance]:
        """Call ``begin`` on the sink, with defaults for the arguments that do not matter."""
        facts = more.pop("facts", {})
        return self.sink.begin(kind, facts, source_id, more.pop("holdable", True), **more)

    def reasons(self, kind: str) -> list[str]:
        """Return the reasons of the emitted events of one kind."""
        return [call[2] for call in self.node.calls if call[:2] == ("emit_event", kind)]

    def test_sink_provides_interface(self) -> None:
        self.assertTrue(verifyObject(IChangeSink, self.sink))

    def test_begin_is_forwarded_and_returns_nodes_clearance(self) -> None:
        facts = {"memory_bytes": 5}
        go = self.begin(facts=facts, holdable=False, hold_s=2.5, member=3)
        self.assertEqual(self.node.calls, [("hold", Notice("freeze", facts, "qmp", False, 2.5, 3, policy=OPERATOR))])
        self.assertNoResult(go)
        self.node.held[0].waiting[0].callback(Clearance(True))
        self.assertEqual(self.successResultOf(go), Clearance(True))
        self.assertEqual(self.sink.in_progress(), ("job",))

    def test_unconfigured_kind_is_ignored_and_cleared_immediately(self) -> None:
        self.assertEqual(self.successResultOf(self.begin(kind="memory")), Clearance(False))
        self.assertEqual((self.node.calls, self.sink.counters), ([], {"passed_over": 1}))

    def test_second_begin_without_sequence_updates_change(self) -> None:
        first = self.begin(facts={"memory_bytes": 5})
        second = self.begin(facts={"memory_bytes": 6})
        self.assertIsNot(first, second)
        self.assertEqual(self.node.held[0].facts, [{"memory_bytes": 6}])
        self.assertEqual(self.sink.counters, {"begun": 1, "updated": 1})

    def test_reports_with_old_sequence_are_dropped(self) -> None:
        self.begin(sequence=7)
        for sequence in (7, 6, -1):
            self.assertNoResult(self.begin(sequence=sequence, facts={"memory_bytes": 1}))
            self.sink.update("job", {"memory_bytes": 1}, sequence)
            self.sink.end("job", "done", sequence)
        self.assertEqual((self.node.held[0].facts, self.node.held[0].outcomes), ([], []))
        self.assertEqual(self.sink.counters, {"begun": 1, "repeated": 9})
        self.sink.update("job", {"memory_bytes": 2}, 8)
        self.sink.end("job", "done", 9)
        self.assertEqual(self.node.held[0].facts, [{"memory_bytes": 2}])
        self.assertEqual(self.node.held[0].outcomes, ["done"])

    def test_any_first_sequence_is_accepted(self) -> None:
        self.begin()
        self.sink.update("job", {"memory_bytes": 2}, -5)
        self.assertEqual(len(self.node.held[0].facts), 1)

    def test_sequences_are_tracked_per_change(self) -> None:
        self.begin("a", sequence=9)
        self.begin("b", sequence=1)
        self.assertEqual(len(self.node.held), 2)
        self.assertEqual(self.sink.in_progress(), ("a", "b"))

    def test_only_newer_begin_after_end_starts_new_change(self) -> None:
        self.begin("a", sequence=1)
        self.begin("b", sequence=1)
        self.sink.end("a", "done", 2)
        self.begin("a", sequence=1)
        self.begin("a", sequence=2)
        self.assertEqual(len(self.node.held), 2)
        self.begin("a", sequence=3)
        self.assertEqual(len(self.node.held), 3)
        self.assertEqual(self.sink.in_progress(), ("b", "a"))

    def test_each_outcome_is_forwarded(self) -> None:
        for outcome in ("done", "cancelled", "failed"):
            self.begin(outcome)
            self.sink.end(outcome, outcome)
        self.assertEqual([held.outcomes for held in self.node.held], [["done"], ["cancelled"], ["failed"]])
        self.assertEqual(self.sink.in_progress(), ())
        self.assertEqual(self.sink.counters, {"begun": 3, "ended": 3})

    def test_reports_after_change_is_over_are_ignored(self) -> None:
        self.begin()
        self.node.held[0].over = True
        self.sink.update("job", {"memory_bytes": 2})
        self.sink.end("job", "done")
        self.assertEqual((self.node.held[0].facts, self.node.held[0].outcomes), ([], []))
        self.assertEqual(self.sink.counters, {"begun": 1, "passed_over": 2})

    def test_reports_for_unknown_change_are_ignored(self) -> None:
        self.sink.update("other", {})
        self.sink.end("other", "done")
        self.assertEqual((self.node.calls, self.sink.counters), ([], {"passed_over": 2}))

    def test_each_contradiction_is_reported_once_and_change_continues(self) -> None:
        self.begin()
        for _ in range(3):
            self.begin(kind="migrate_out", facts={"memory_bytes": 2})
            self.begin(member=2)
            self.sink.end("job", "exploded")
        self.assertEqual(
            self.reasons("adapter_contradiction"),
            [
                f"adapter qmp sent contradictory reports about 'job': {what}; the node stays inactive"
                for what in (
                    "its kind changed from freeze to migrate_out",
                    "the affected member changed from this node to node 2",
                    "it ended with the unknown outcome 'exploded'",
                )
            ],
        )
        self.assertEqual(self.node.calls[-1][-1], {"adapter": "qmp", "source_id": "job"})
        self.assertEqual((self.node.held[0].facts, self.node.held[0].outcomes), ([], []))
        self.assertEqual(self.sink.counters, {"begun": 1, "contradicted": 9})
        self.assertEqual(self.sink.in_progress(), ("job",))

    def test_reported_contradictions_are_limited(self) -> None:
        self.begin()
        for number in range(100):
            self.sink.end("job", f"outcome {number}")
        self.assertEqual(len(self.reasons("adapter_contradiction")), sinks.CONTRADICTIONS_MAX)
        self.assertEqual(self.sink.counters["contradicted"], 100)

    def test_change_rejected_by_node_is_cleared_and_reported_once(self) -> None:
        self.node.refusal = "there is no node 9"
        for _ in range(3):
            self.assertEqual(self.successResultOf(self.begin(member=9)), Clearance(False))
        self.assertEqual(self.reasons("adapter_refused"), ["ignored a VM change from adapter qmp: there is no node 9"])
        self.assertEqual((self.sink.in_progress(), self.sink.counters), ((), {"passed_over": 3}))

    def test_full_sink_ignores_new_changes_until_one_ends(self) -> None:
        self.patch(sinks, "CHANGES_MAX", 3)
        for source_id in ("a", "b", "c"):
            self.begin(source_id)
        for _ in range(2):
            self.assertEqual(self.successResultOf(self.begin("d")), Clearance(False))
        self.assertEqual(self.reasons("adapter_full"), ["adapter qmp has 3 VM changes in progress; ignoring new ones"])
        self.assertEqual(self.sink.counters, {"begun": 3, "passed_over": 2})
        self.sink.end("b", "done")
        self.sink.end("c", "done")
        self.begin("d")
        self.begin("c", sequence=1)
        self.assertEqual(self.sink.in_progress(), ("a", "d", "c"))
        self.assertEqual(self.successResultOf(self.begin("e")), Clearance(False))
        self.assertEqual(len(self.reasons("adapter_full")), 2)

    def test_connection_state_is_reported_only_when_it_or_the_problem_changes(self) -> None:
        self.clock.advance(2)
        self.assertEqual((self.sink.to_json()["state"], self.sink.to_json()["since_ms"]), ("starting", 2000))
        for _ in range(2):
            self.sink.connected("/run/qmp.sock")
        self.clock.advance(1)
        for _ in range(2):
            self.sink.lost("it hung up")
        self.clock.advance(1)
        self.sink.lost("it is not there")
        self.clock.advance(1)
        self.assertEqual(
            self.node.calls,
            [
                ("emit_event", "adapter_connected", "adapter qmp: connected to /run/qmp.sock", {"adapter": "qmp"}),
                ("emit_event", "adapter_lost", "adapter qmp: it hung up", {"adapter": "qmp"}),
                ("emit_event", "adapter_lost", "adapter qmp: it is not there", {"adapter": "qmp"}),
            ],
        )
        self.assertEqual(
            self.sink.to_json(),
            {
                "adapter": "qmp",
                "state": "lost",
                "where": "/run/qmp.sock",
                "problem": "it is not there",
                "since_ms": 2000,
                "kinds": ["freeze", "migrate_out"],
                "under_way": [],
                "generation_sources": None,
                "own_kinds": None,
                "counters": {"lost": 3},
            },
        )
        self.sink.connected("/run/qmp.sock")
        self.assertEqual((self.sink.state, self.sink.problem), ("connected", ""))

    def test_pause_doubt_and_stop_are_forwarded(self) -> None:
        self.sink.paused(2.5, "it slept")
        self.sink.paused(0.0, "it was loaded", loaded=True)
        self.sink.doubted("it is a clone")
        self.sink.stop_node("it is broken")
        self.assertEqual(
            self.node.calls,
            [
                ("was_paused", 2.5, "it slept", False),
                ("was_paused", 0.0, "it was loaded", True),
                ("mark_disk_untrusted", "it is a clone"),
                ("stop_for", "it is broken"),
            ],
        )
        self.assertEqual(self.sink.to_json()["counters"], {"doubted": 1, "paused": 2})

    def test_closed_sink_forwards_nothing_and_keeps_changes_in_progress(self) -> None:
        self.begin(sequence=1)
        self.node.calls.clear()
        self.sink.close()
        self.assertEqual(self.successResultOf(self.begin("other")), Clearance(False))
        self.assertEqual(self.successResultOf(self.begin(sequence=2)), Clearance(False))
        self.sink.update("job", {"memory_bytes": 1}, 3)
        self.sink.end("job", "done", 4)
        self.sink.connected("somewhere")
        self.sink.lost("something")
        self.sink.paused(1.0, "it slept")
        self.sink.doubted("it is a clone")
        self.sink.stop_node("it is broken")
        self.assertEqual(self.node.calls, [])
        self.assertEqual((self.node.held[0].facts, self.node.held[0].outcomes), ([], []))
        self.assertEqual((self.sink.in_progress(), self.sink.state), (("job",), "starting"))
