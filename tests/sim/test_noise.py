"""Simulation tests that scheduling noise does not make a starved node look dead."""

from random import Random

from click.testing import CliRunner
from twisted.trial import unittest

from tests.simulation import __main__ as command
from tests.simulation.faults.noise import ALARMS, Noise, NoiseResult, NoisyCluster
from tests.simulation.world import World
from tests.tiers import THOROUGH, cpu_bound, extended, thorough
from txvbcast.config import HeartbeatConfig

#: Virtual seconds of noise per test. For a full hour, run ``python -m tests.simulation --noise 1h``.
NOISE_S = 600.0


def noisy(seconds: float = NOISE_S, timeout_s: float = 0.8, seed: int = 1, nodes: int = 3) -> NoiseResult:
    """Run a cluster under the default noise with the given heartbeat timeout."""
    return NoisyCluster(seed, nodes, HeartbeatConfig(timeout_s=timeout_s)).run(seconds)


@extended
@cpu_bound
class NoiseTests(unittest.SynchronousTestCase):
    @thorough
    def test_default_noise_raises_no_alarm_and_all_transactions_commit(self) -> None:
        result = noisy()
        self.assertEqual(result.alarms, ())
        self.assertEqual(set(result.outcomes), {"committed"})
        self.assertGreater(result.outcomes["committed"], NOISE_S)

    @thorough
    def test_default_noise_comes_close_to_the_timeout(self) -> None:
        noise, result = Noise(), noisy()
        self.assertGreaterEqual(result.stalls[round(noise.stall_worst_s * 1000)], 10)
        self.assertGreater(result.longest_silence_s, noise.stall_worst_s)
        self.assertGreater(result.nearest, 0.5)
        self.assertLess(result.nearest, 1.0)

    def test_150_ms_timeout_raises_false_alarms(self) -> None:
        result = noisy(60.0, 0.15)
        for kind in ALARMS[:2]:
            self.assertTrue([text for _, text in result.alarms if kind in text], kind)
        self.assertGreater(result.nearest, 1.0)

    def test_seven_nodes_raise_no_alarm(self) -> None:
        self.assertEqual(noisy(120.0 if THOROUGH else 40.0, nodes=7).alarms, ())

    def test_seed_determines_the_noise(self) -> None:
        hashes = [noisy(20.0, seed=seed).trace_hash for seed in (1, 1, 2)]
        self.assertEqual(hashes[0], hashes[1])
        self.assertNotEqual(hashes[0], hashes[2])

    def test_stall_lengths_follow_a_capped_pareto_distribution(self) -> None:
        noise, random = Noise(least_s=0.01, tail=1.0), Random(5)
        lengths_s = [noise.length_s(random, 1.0) for _ in range(20_000)]
        self.assertGreaterEqual(min(lengths_s), 0.01)
        self.assertEqual(max(lengths_s), 1.0)
        above = sum(length_s > 0.1 for length_s in lengths_s)
        self.assertTrue(1600 < above < 2400, above)


@extended
class DeafTests(unittest.SynchronousTestCase):
    """A node that runs its timers but does not read its input."""

    def world(self) -> World:
        """Return a settled cluster."""
        world = World(1, 3)
        world.run_until(world.settled, 10.0, "settled")
        return world

    def test_input_is_queued_until_listen_even_after_a_thaw(self) -> None:
        world = self.world()
        node = world.nodes[3]
        node.deafen()
        world.submit(1, b"said meanwhile")
        world.run(0.2)
        node.freeze()
        node.thaw()
        self.assertNotIn((1, b"said meanwhile"), node.recorder.applied)
        node.listen()
        world.run(0.2)
        self.assertEqual([payload for _, payload in node.recorder.applied], [b"said meanwhile"])

    def test_deaf_node_notices_no_pause_and_is_marked_failed(self) -> None:
        world = self.world()
        world.nodes[3].deafen()
        world.run(2.0)
        failed = [event["node_id"] for _, _, event in world.events if event["kind"] == "node_failed"]
        self.assertIn(3, failed)
        self.assertEqual(world.nodes[3].driver.replica.liveness.leeway_s, 0.0)


@extended
class CommandTests(unittest.SynchronousTestCase):
    """``--noise``."""

    def call(self, *words: str) -> tuple[int, str]:
        """Run the command with ``--noise`` and return its exit status and output."""
        result = CliRunner().invoke(command.main, ["--noise", "20s", *words])
        return result.exit_code, result.output

    def test_clean_run_prints_statistics_and_exits_0(self) -> None:
        status, output = self.call("--nodes", "5", "--seed", "3")
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"\n  stalls +>= 10 ms \d+, ")
        self.assertRegex(output, r"\n  longest silence +\d+ ms, the timeout is 800ms\n")
        self.assertTrue(output.endswith("\nNo false alarms.\n"))

    def test_false_alarms_are_listed_up_to_the_limit_and_exit_1(self) -> None:
        status, output = self.call("--timeout", "150ms", "--worst-stall", "600ms")
        self.assertEqual(status, 1, output)
        self.assertRegex(output, r"\nfalse alarms\n +\d+\.\d{6}  node \d: (node_failed|master_changed) \d: ")
        self.assertRegex(output, r"\n\d+ false alarms\.\n$")
        self.assertLessEqual(output.count("  node "), command.ALARMS_SHOWN)
