"""Tests of traces, message formatting and space-time diagrams."""

import math
import xml.etree.ElementTree as ET
from collections import Counter
from itertools import combinations, pairwise

import attrs
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.simulation import campaign
from tests.simulation.faults.injection import FAULTS
from tests.simulation.options import Options
from tests.simulation.reports import diagram
from tests.simulation.reports import trace as trace_module
from tests.simulation.reports.formatting import message_text, short_text
from tests.simulation.reports.state_tables import STATE_TABLES
from tests.simulation.reports.svg import Drawing, plain, shortened, width_of
from tests.simulation.reports.trace import Trace, cut_text
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import extended, thorough
from tests.wire.samples import EPOCH, TYPICAL
from txvbcast.sim.base.network import Conditions
from txvbcast.wire import messages as m

SVG = "{http://www.w3.org/2000/svg}"


def run_scenario(trace: Trace) -> World:
    """Run three nodes through a pause, a crash with restart, and a partition."""
    world = World(1, 3, observers=[trace])
    world.run_until(world.settled, 10.0, "settled")
    world.run(1.0 - world.clock.seconds())
    world.submit(2, b"a<b>&\x00=1", m.Mode.TWO_PHASE)
    world.run(0.1)
    world.freeze(2)
    world.run(0.2)
    world.thaw(2)
    world.run(0.7)
    world.crash(3)
    world.run(1.5)
    world.restart(3)
    world.run(1.5)
    world.note("isolated at node 1")
    world.network.cut_off([(2, 1)])
    world.submit(2, b"b=1")
    world.run(0.1)
    world.network.isolate(1)
    world.run(2.0)
    world.network.heal()
    world.run(1.0)
    world.run_until(world.quiet, 20.0, "quiet")
    return world


def elements(root: ET.Element, name: str) -> list[ET.Element]:
    """Return all elements that have the CSS class ``name``."""
    return [each for each in root.iter() if name in each.get("class", "").split()]


def title(element: ET.Element) -> str:
    """Return an element's tooltip."""
    return element.findtext(f"{SVG}title", "")


def content(element: ET.Element) -> str:
    """Return an element's text without its tooltip."""
    return (element.text or "") + "".join(child.tail or "" for child in element)


class TraceTests(unittest.SynchronousTestCase):
    @thorough
    def test_tracing_does_not_change_the_run(self) -> None:
        trace = Trace()
        self.assertEqual(campaign.run_seed(4, observers=(trace,)).trace_hash, campaign.run_seed(4).trace_hash)
        self.assertGreater(len(trace.traced_messages), 100)

    def test_window_keeps_only_its_events_and_the_initial_phases(self) -> None:
        trace = Trace(1.05, 2.2)
        run_scenario(trace)
        times = [each.at_s for each in trace.trace_events]
        times += [each.sent_s for each in trace.traced_messages if each.received_s is None]
        times += [each.received_s for each in trace.traced_messages if each.received_s is not None]
        self.assertTrue(times)
        self.assertTrue(all(at_s >= 1.05 for at_s in times))
        self.assertTrue(all(each.sent_s <= 2.2 for each in trace.traced_messages))
        for phases in trace.phases.values():
            self.assertLess(phases[0].at_s, 1.05)
            self.assertTrue(all(1.05 <= each.at_s <= 2.2 for each in list(phases)[1:]))

    def test_phases_record_pauses_incarnations_and_roles(self) -> None:
        trace = Trace()
        run_scenario(trace)
        stops = [(round(b.at_s - a.at_s, 6)) for a, b in pairwise(trace.phases[2]) if a.frozen and not b.frozen]
        self.assertEqual(stops, [0.2])
        incarnations = [phase.incarnation for phase in trace.phases[3]]
        self.assertEqual(list(dict.fromkeys(incarnations)), [1, 0, 2])
        self.assertIn("returning", [phase.own for phase in trace.phases[3]])
        self.assertIn("master", [phase.role for phase in trace.phases[1]])

    def test_faults_and_their_effects_are_described(self) -> None:
        trace = Trace()
        run_scenario(trace)
        texts = [f"{each.node_id} {each.text}" for each in trace.trace_events]
        for text in (
            "2 is frozen", "2 resumes", "3 is killed", "3 starts incarnation 2", "0 isolated at node 1",
            "0 partition: 1 | 2, 3", "0 every node can reach every other",
            "1 sees node 3 failed: has exited or is unreachable",
            "2 a client submits a<b>&\x00=1 (2pc)", "2 the client of a<b>&\x00=1 receives committed",
        ):  # fmt: skip
            self.assertIn(text, texts)
        self.assertTrue(any(text.startswith("2 applies ") and "a<b>&\x00=1" in text for text in texts))

    def test_heartbeats_are_traced_on_request_but_never_listed(self) -> None:
        without, with_them = Trace(), Trace(heartbeats=True)
        run_scenario(without)
        run_scenario(with_them)
        beats = [
            each for each in with_them.traced_messages if isinstance(each.message, (m.Heartbeat, m.HeartbeatReply))
        ]
        self.assertEqual(len(with_them.traced_messages), len(without.traced_messages) + len(beats))
        self.assertGreater(len(beats), 10)
        self.assertFalse(any("Heartbeat" in line for line in with_them.lines(10_000)))

    def test_lines_returns_the_last_events_in_order(self) -> None:
        trace = Trace()
        run_scenario(trace)
        lines = trace.lines(10_000)
        times = [float(line.split()[0]) for line in lines]
        self.assertEqual(times, sorted(times))
        self.assertEqual(trace.lines(5), lines[-5:])
        self.assertTrue(any("1  <- 2 Stored epoch 1.1, seq 1" in line for line in lines))
        self.assertEqual(trace.lines(0), [])
        self.assertTrue(any("2  -> 1 (lost) Propose" in line for line in lines))

    def test_partitioned_messages_are_lost_but_those_to_a_frozen_node_are_not(self) -> None:
        trace = Trace()
        world = run_scenario(trace)
        missing = [each for each in trace.traced_messages if each.received_s is None]
        self.assertTrue(missing)
        self.assertTrue(all(map(trace.lost, missing)))
        world.freeze(3)
        world.submit(1, b"x=1")
        world.run(0.01)
        (waiting,) = (each for each in trace.traced_messages if each.to == 3 and isinstance(each.message, m.Propose)
                      and each.received_s is None and each.sent_s > world.clock.seconds() - 0.1)  # fmt: skip
        self.assertFalse(trace.lost(waiting))
        self.assertTrue(any("1  -> 3 (has not arrived) Propose" in line for line in trace.lines(50)))

    def test_duplicated_datagram_is_traced_twice(self) -> None:
        trace = Trace(heartbeats=True)
        World(1, 2, Conditions(datagram_copy=1.0), observers=[trace]).run(1.2)
        datagrams = [each for each in trace.traced_messages if not each.by_link and each.sent_s < 1.1]
        copies = Counter((each.sender, each.sent_s, each.message) for each in datagrams)
        self.assertGreater(len(copies), 5)
        self.assertEqual(set(copies.values()), {2})
        self.assertTrue(all(each.received_s is not None for each in datagrams))

    def test_full_trace_keeps_the_latest_events(self) -> None:
        whole = Trace()
        run_scenario(whole)
        self.assertGreater(sum(map(whole.lost, whole.traced_messages)), 20)
        self.patch(trace_module, "KEPT_MAX", 20)
        trace = Trace()
        run_scenario(trace)
        sent = [
            (each.sent_s, each.sender, each.to, each.message)
            for each in (*whole.traced_messages, *trace.traced_messages)
        ]
        self.assertEqual(sent[-20:], sent[-40:-20])
        self.assertLessEqual(len(trace._in_progress), 20)
        self.assertEqual(len(trace.trace_events), 20)

    def test_cut_text_lists_partition_sides_or_directed_pairs(self) -> None:
        self.assertEqual(cut_text(set(), [1, 2]), "every node can reach every other")
        whole = {(a, b) for a in (1, 2) for b in (3, 4)}
        self.assertEqual(cut_text(whole | {(b, a) for a, b in whole}, [1, 2, 3, 4]), "partition: 1, 2 | 3, 4")
        self.assertEqual(cut_text(whole, [1, 2, 3, 4]), "cut: 1 to 3, 4; 2 to 3, 4")
        self.assertEqual(cut_text({(2, 1)}, [1, 2]), "cut: 2 to 1")
        self.assertEqual(cut_text({(1, 3), (3, 1)}, [1, 2, 3]), "cut: 1 to 3; 3 to 1")


class FormattingTests(unittest.SynchronousTestCase):
    def test_every_message_is_one_line_that_starts_with_its_type(self) -> None:
        self.assertEqual({type(message) for message in TYPICAL.values()}, set(m.OPCODES.values()))
        for message in TYPICAL.values():
            for text in (message_text(message), short_text(message)):
                self.assertTrue(text.startswith(type(message).__name__), text)
                self.assertNotIn("\n", text)
            self.assertLess(len(short_text(message)), 40)

    def test_epochs_are_formatted_and_empty_fields_omitted(self) -> None:
        order = m.Order(EPOCH, 17, 16, 15, m.FlightId(1, 2, 3))
        self.assertEqual(message_text(order), "Order epoch 3.1, seq 17, committed 16, everywhere 15, flight 1.2.3")
        self.assertEqual(short_text(order), "Order 17")
        self.assertEqual(message_text(m.Vote(m.FlightId(1, 2, 3))), "Vote flight 1.2.3")
        refusal = m.Vote(m.FlightId(1, 2, 3), (m.Refusal(0, "no"),))
        self.assertEqual(message_text(refusal), "Vote flight 1.2.3, refused [item 0: no]")
        self.assertEqual(short_text(m.Committed(EPOCH, 5, 4)), "Committed 5")
        self.assertEqual(short_text(m.Claim(EPOCH, m.ClaimWhy.SILENCE, 0)), "Claim 3.1")

    def test_flight_shows_only_its_first_payloads(self) -> None:
        items = tuple(b"k%d" % number for number in range(6))
        flight = m.Flight(m.FlightId(1, 1, 1), m.Mode.TWO_PHASE, 0, 1, items)
        self.assertEqual(message_text(m.Propose(flight)), "Propose flight 1.1.1 2pc [k0, k1, k2, k3, 2 more]")


@extended
class DiagramTests(unittest.SynchronousTestCase):
    def draw(self, trace: Trace, violation: str = "") -> ET.Element:
        """Draw a trace and return the parsed SVG."""
        return ET.fromstring(diagram.draw(trace, "A <story> & its end", ["a note"], violation))

    def test_each_node_has_a_lane_and_each_message_an_arrow(self) -> None:
        self.patch(diagram, "ARROWS_MAX", 1000)  # all of them, with heartbeats
        for heartbeats in (False, True):
            trace = Trace(heartbeats=heartbeats)
            run_scenario(trace)
            self.assertLess(len(trace.traced_messages), diagram.ARROWS_MAX)
            root = self.draw(trace)
            self.assertEqual([title(each) for each in elements(root, "node")], ["node 1", "node 2", "node 3"])
            arrived = [each for each in trace.traced_messages if each.received_s is not None]
            arrows = elements(root, "arrived")
            self.assertEqual(len(arrows), len(arrived))
            for traced, arrow in zip(arrived, arrows, strict=True):
                self.assertIn(f"{traced.sender} to {traced.to}: {type(traced.message).__name__}", title(arrow))
                (line,) = elements(arrow, "way")
                self.assertIn("datagram" if not traced.by_link else "link", line.get("class", ""))
                x1, y1, x2, y2 = (float(line.get(name, "")) for name in ("x1", "y1", "x2", "y2"))
                self.assertEqual(x1 < x2, traced.sender < traced.to)
                self.assertLess(y1, y2)
            others = elements(root, "lost") + elements(root, "on-its-way")
            self.assertEqual(len(others), len(trace.traced_messages) - len(arrived))
            self.assertTrue(all(elements(each, "cross") for each in elements(root, "lost")))

    def test_two_and_nine_nodes_get_one_lane_each(self) -> None:
        for nodes in (2, 9):
            trace = Trace()
            World(1, nodes, observers=[trace]).run(1.0)
            self.assertEqual(len(elements(self.draw(trace), "node")), nodes)

    def test_pauses_crashes_partitions_and_epochs_are_drawn(self) -> None:
        trace = Trace()
        run_scenario(trace)
        root = self.draw(trace)
        lanes = elements(root, "node")
        for name, counts in (("stopped", [0, 1, 0]), ("dead", [0, 0, 1]), ("crash", [0, 0, 2]), ("birth", [0, 0, 1])):
            self.assertEqual([bool(elements(lane, name)) for lane in lanes], [count > 0 for count in counts], name)
        self.assertIn("no traffic from 1 to 2, 1 to 3, 2 to 1, 3 to 1", [title(e) for e in elements(root, "cut")])
        tooltips = {part for each in elements(root, "lane") for part in title(each).split(", ")}
        self.assertLessEqual(
            {"normal", "returning", "master", "follower", "frozen", "incarnation 2", "epoch 1.1"}, tooltips
        )
        self.assertIn("master", {role for each in elements(root, "term") for role in title(each).split(", ")[1:2]})
        applied = sum(each.kind == "applied" for each in trace.trace_events)
        self.assertEqual(len(elements(root, "applied")), applied + 1)  # plus one in the legend
        rows = [content(each) for each in elements(root, "row")]
        self.assertIn("isolated at node 1", rows)

    def test_every_state_and_message_type_has_a_colour(self) -> None:
        states = {chart.name: set(chart.states) for chart in STATE_TABLES}
        self.assertEqual(set(diagram.OWN), states["OwnMachine"])
        self.assertEqual(set(diagram.TERMS) | {"follower"}, states["MastershipMachine"])
        of_links = {m.Hello, m.HelloRefused, m.StillThere, m.StartTls, m.PeerAddresses, m.PeerSettings}
        self.assertEqual(set(diagram._FAMILY_OF), set(m.OPCODES.values()) - of_links)

    def test_labels_and_rows_do_not_overlap(self) -> None:
        options = attrs.evolve(
            Options.draw(1),
            platforms=False,
            kv_clients=False,
            nodes=5,
            seconds=8.0,
            preset="lan",
            faults=tuple(sorted(FAULTS)),
            fault_every_s=0.2,
            rate=10.0,
        )
        trace = Trace(2.0, 6.0)
        Swarm(1, options, [trace]).run()
        root = self.draw(trace)
        boxes = []
        for name, size, anchor in (("label", 9.0, 0.5), ("seq", 8.5, 1.0), ("epoch", 9.0, 0.0)):
            for text in elements(root, name):
                x, y, width = float(text.get("x", "")), float(text.get("y", "")), width_of(content(text), size)
                boxes.append((x - anchor * width, y - 6.0, x + (1 - anchor) * width, y))
        self.assertGreater(len(boxes), 100)
        for (x1, y1, x2, y2), (x3, y3, x4, y4) in combinations(boxes, 2):
            self.assertFalse(x1 < x4 - 0.2 and x3 < x2 - 0.2 and y1 < y4 - 0.2 and y3 < y2 - 0.2)
        rows = sorted(float(each.get("y", "")) for each in elements(root, "row"))
        self.assertGreater(len(rows), 10)
        self.assertTrue(all(below - above > 12.0 for above, below in pairwise(rows)))

    def test_arrow_limit_draws_latest_messages_and_adds_a_note(self) -> None:
        self.patch(diagram, "ARROWS_MAX", 40)
        trace = Trace()
        run_scenario(trace)
        root = self.draw(trace)
        self.assertLessEqual(len(elements(root, "message")), 40)
        self.assertGreater(len(elements(root, "message")), 20)
        self.assertTrue(any("earlier events are left out" in (each.text or "") for each in elements(root, "note")))

    def test_violation_is_drawn_only_if_the_window_reaches_it(self) -> None:
        for to_s, drawn in ((math.inf, 1), (2.0, 0)):
            trace = Trace(0.0, to_s)
            run_scenario(trace)
            root = self.draw(trace, "what <must> hold does not\n" + "and more " * 600)
            self.assertEqual(len(elements(root, "violation")), drawn)
            shown = [each.text for each in elements(root, "what")]
            self.assertEqual(shown[:1], ["what <must> hold does not"][:drawn])
            self.assertEqual(len(shown), 17 * drawn)
            height = float(root.get("height", ""))
            for each in elements(root, "what"):
                self.assertLess(float(each.get("y", "")), height)

    def test_characters_forbidden_in_xml_are_replaced(self) -> None:
        trace = Trace()
        run_scenario(trace)
        tooltips = [title(each) for each in elements(self.draw(trace), "message")]
        self.assertTrue(any("a<b>&\N{REPLACEMENT CHARACTER}=1" in text for text in tooltips))

    @given(st.text())
    @examples()
    def test_any_text_yields_well_formed_xml(self, text: str) -> None:
        drawing = Drawing()
        drawing.text("row", 1.0, 2.0, text, title=f"t {text}")
        root = ET.fromstring(drawing.render(10, 10, text, "", ""))
        (row,) = elements(root, "row")
        self.assertEqual(ET.fromstring(f"<a>{plain(text)}</a>").text or "", row[0].tail or "")

    def test_long_text_is_truncated_with_an_ellipsis(self) -> None:
        self.assertEqual(shortened("abc", 100.0, 10.0), "abc")
        text = shortened("a" * 50, 100.0, 10.0)
        self.assertTrue(text.endswith("a\N{HORIZONTAL ELLIPSIS}"))
        self.assertLessEqual(width_of(text, 10.0), 100.0)

    @given(st.dictionaries(st.floats(0.0, 100.0), st.integers(0, 3), min_size=1))
    @examples()
    def test_scale_is_monotonic_and_leaves_space_for_rows(self, rows: dict[float, int]) -> None:
        scale = diagram._Scale(Counter(rows), 50.0)
        moments = list(scale.moments())
        self.assertEqual([at_s for at_s, _ in moments], sorted(rows))
        self.assertTrue(all(scale.y(at_s) == y for at_s, y in moments))
        for (before_s, above), (after_s, below) in pairwise(moments):
            self.assertGreaterEqual(below - above, 4.0 - 0.01)
            self.assertLessEqual(above, scale.y((before_s + after_s) / 2))
            if rows[after_s]:
                self.assertGreaterEqual(below - above, 14.0 * rows[before_s] - 0.01)
        self.assertEqual(scale.y(-1.0), moments[0][1])
        self.assertEqual(scale.y(101.0), scale.bottom)
        self.assertGreater(scale.bottom, moments[-1][1])
