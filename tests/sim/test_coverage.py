"""Tests of coverage probes: their placement, their counting, and that they do not affect behaviour."""

import ast
from collections import Counter
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.simulation.reports.coverage import CoverageObserver, CoverageReport
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.journal import RUNS_MAX
from txvbcast.core.base.states import MastershipRole

#: Minimum number of coverage probes in the protocol.
PROBES_MIN = 80


def attributes(word: str) -> Iterator[tuple[Path, ast.Attribute]]:
    """Yield every attribute access in the modules that contain ``word``, with the path relative to :data:`ROOT`."""
    for path in sorted((ROOT / "txvbcast").rglob("*.py")):
        source = path.read_text()
        if word not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Attribute):
                yield path.relative_to(ROOT), node


class Fruit(Enum):
    """Example probes."""

    APPLE = "An apple falls."
    PEAR = "A pear falls."


class Stone(Enum):
    """A second enum of example probes."""

    PEBBLE = "A pebble rolls."


class RegistryTests(unittest.TestCase):
    def test_each_probe_is_used_exactly_once(self) -> None:
        """An unused probe can never be hit, and a probe in two branches does not show which one ran."""
        uses = Counter(
            node.attr
            for _, node in attributes(CoverageProbe.__name__)
            if isinstance(node.value, ast.Name) and node.value.id == CoverageProbe.__name__
        )
        self.assertEqual(uses, Counter(probe.name for probe in CoverageProbe))

    def test_each_description_is_a_unique_sentence(self) -> None:
        sentences = [probe.value for probe in CoverageProbe]
        self.assertEqual([each for each, times in Counter(sentences).items() if times > 1], [])
        for sentence in sentences:
            self.assertRegex(sentence, r"^[A-Z][^|]*[^.|]\.$")

    def test_protocol_has_the_minimum_number_of_probes(self) -> None:
        self.assertGreaterEqual(len(CoverageProbe), PROBES_MIN)

    def test_only_the_context_accesses_hit_probes_outside_the_simulator(self) -> None:
        readers = {
            path.name for path, node in attributes("reached") if node.attr == "reached" and "sim" not in path.parts
        }
        self.assertEqual(readers, {"context.py"})


class CoverageReportTests(unittest.TestCase):
    def test_missing_lists_probes_that_no_run_hit_in_enum_order(self) -> None:
        reached = CoverageReport((Fruit, Stone))
        self.assertEqual(reached.missing, (Fruit.APPLE, Fruit.PEAR, Stone.PEBBLE))
        reached.add([Fruit.PEAR, Fruit.PEAR])
        reached.add([])
        self.assertEqual((reached.runs, reached.counts[Fruit.PEAR]), (2, 1))
        self.assertEqual(reached.missing, (Fruit.APPLE, Stone.PEBBLE))
        reached.add([Fruit.APPLE, Stone.PEBBLE])
        self.assertEqual(reached.missing, ())

    def test_report_lists_rarest_probes_first_and_describes_missing_ones(self) -> None:
        reached = CoverageReport((Fruit, Stone))
        reached.add([Fruit.APPLE, Stone.PEBBLE])
        reached.add([Fruit.APPLE])
        self.assertEqual(
            reached.report(),
            [
                "2 of 3 coverage probes were hit in 2 runs",
                "hit by the fewest runs: PEBBLE (1), APPLE (2)",
                "never hit: PEAR: A pear falls.",
            ],
        )

    def test_report_without_runs_lists_all_probes_as_missing(self) -> None:
        reached = CoverageReport((Stone,))
        self.assertEqual(
            reached.report(),
            ["0 of 1 coverage probes were hit in 0 runs", "never hit: PEBBLE: A pebble rolls."],
        )


@extended
class RunTests(unittest.SynchronousTestCase):
    def test_probes_of_crashed_incarnations_are_kept(self) -> None:
        observer = CoverageObserver()
        world = World(nodes=3, observers=(observer,))
        world.run_until(world.settled, 10.0, "the cluster has started")
        world.freeze(3)
        world.run(6.0)
        world.thaw(3)
        world.run_until(world.settled, 10.0, "node 3 has woken")
        world.crash(3)
        world.restart(3)
        world.run_until(world.settled, 10.0, "node 3 is back")
        living = {probe for node in world.nodes.values() for probe in node.driver.replica.context.reached}
        self.assertNotIn(CoverageProbe.RECHECK_WHILE_NORMAL, living)
        self.assertIn(CoverageProbe.RECHECK_WHILE_NORMAL, observer.reached)
        self.assertLess(living, observer.reached)

    def test_missing_more_epochs_than_start_lists_hits_its_probe(self) -> None:
        """Random runs are unlikely to change the master this often while a node is away."""
        observer = CoverageObserver()
        world = World(nodes=3, observers=(observer,))
        world.run_until(world.settled, 10.0, "the cluster has started")
        world.crash(3)
        for number in range(RUNS_MAX + 1):
            master = 2 - number % 2
            driver = world.nodes[master].driver
            driver.move_master(master)
            world.run_until(
                lambda driver=driver: driver.replica.mastership.role is MastershipRole.MASTER, 10.0, "the handover"
            )
            world.submit(master, b"%d" % number)
            world.run(0.05)
        world.restart(3)
        world.run_until(world.settled, 10.0, "node 3 is back")
        self.assertIn(CoverageProbe.EARLIER_RUNS_LACKING, observer.reached)

    def test_run_is_identical_without_probes(self) -> None:
        seed = 3
        marked = CoverageObserver()
        with_marks = Swarm(seed, observers=(marked,)).run().network.digest()
        self.assertNotEqual(marked.reached, frozenset())
        self.patch(ReplicaContext, "reach", lambda context, probe: None)
        unmarked = CoverageObserver()
        without = Swarm(seed, observers=(unmarked,)).run().network.digest()
        self.assertEqual(unmarked.reached, frozenset())
        self.assertEqual(with_marks, without)
