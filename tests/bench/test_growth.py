"""Tests of ``vbcast bench growth``: its factors, and its turnover of keys."""

import contextlib

from twisted.trial import unittest

from tests.tiers import thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import turnover
from txvbcast.bench.clusters import local_nodes
from txvbcast.bench.growth import GrowthStage, grown_by
from txvbcast.bench.node_usage import restart
from txvbcast.bench.turnover import Turnover, Usage


def stage(disk: int, memory: int, start_s: float | None) -> GrowthStage:
    """Return a stage with the given disk use, memory use and startup time."""
    usage = {"disk_bytes": disk, "memory_bytes": memory, "start_s": start_s}
    return GrowthStage(transactions=1, committed_per_s=1.0, p99_ms=1.0, longest_step_ms=1.0, **usage)


@thorough
class GrownTests(unittest.SynchronousTestCase):
    def test_growth_compares_the_peak_with_the_first_settled_stage(self) -> None:
        """Startup times that only fluctuate do not count as growth."""
        stages = [stage(1, 1, None), stage(4, 8, 1.0), stage(6, 8, 2.0), stage(5, 10, 1.0), stage(4, 8, 2.0)]
        self.assertEqual(grown_by(stages), {"disk_bytes": 1.5, "memory_bytes": 1.25, "start_s": 1.0})

    def test_middle_restart_counts_in_both_halves(self) -> None:
        self.assertEqual(grown_by([stage(1, 1, start_s) for start_s in (1.0, 1.0, 2.0)])["start_s"], 1.5)


@thorough
class TurnoverTests(unittest.SynchronousTestCase):
    def test_every_figure_must_level_off_and_fall(self) -> None:
        full, small = Usage(10, 10, 10, 2.0), Usage(5, 5, 1, 1.0)
        self.assertTrue(Turnover([small, *[full, Usage(14, 10, 10, 2.0)] * 2], small).is_bounded)
        self.assertFalse(Turnover([full, full, Usage(10, 10, 13, 2.0)], small).is_bounded)
        self.assertFalse(Turnover([full, full], Usage(5, 5, 10, 1.0)).is_bounded)

    def test_restart_does_not_wait_for_a_handback(self) -> None:
        with local_nodes() as nodes:

            def has_moved() -> bool:
                with contextlib.suppress(CommandError):  # a move times out after three heartbeat timeouts
                    nodes.cluster[1].api.send("POST", "/v1/master", body={"to": 2}, wait_s=60)
                return nodes.cluster.master() == 2

            nodes.cluster.wait("node 2 is master", has_moved, interval_s=0.5)
            self.assertGreater(restart(nodes), 0)
            self.assertTrue(nodes.cluster.settled())

    def test_turnover_keeps_the_number_of_keys_until_the_deletion(self) -> None:
        self.patch(turnover, "BLOCKS", 3)
        self.patch(turnover, "IDLE_S", 0.0)
        keys = []
        with local_nodes(count=1) as nodes:
            self.patch(
                turnover, "restart", lambda nodes: keys.append(nodes.cluster[1].status()["kv_stores"][0]["keys"])
            )
            result = turnover.measure_turnover(nodes, 2)
        self.assertEqual(keys, [3 * turnover.BLOCK_KEYS] * 2 + [1])
        self.assertGreater(result.rounds[0].backup_bytes, keys[0] * len(turnover.VALUE))
