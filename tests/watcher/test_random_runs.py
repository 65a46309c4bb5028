"""Random runs of the watcher against simulated nodes, with all of the simulator's invariant checks.

A run is a series of operations on one member's guest, each with a fault. Two hosts can run the guest, and a third runs
a restored copy of it throughout. A seed always gives the same run.
"""

from random import Random

from twisted.logger import capturedLogs
from twisted.trial import unittest

from tests.simulation.world import World
from tests.tiers import FIRST_SEED, THOROUGH, cpu_bound, thorough
from tests.watcher.simulated_hosts import HttpNetwork, SimulatedHost

OPERATIONS = ("suspend", "save", "snapshot", "migrate", "flicker", "shut_down")
FAULTS = ("none", "slow_http", "lossy_http", "watcher_restart", "platform_outage", "node_crash")
#: The faults under which the member must stay inactive for the whole of an operation.
HARMLESS = ("none", "watcher_restart", "platform_outage", "node_crash")
STEP_S = 0.1
#: The time in which the member must be normal again. An absence that nobody ends lasts longer.
RETURN_S = 12.0


class WatcherRun(unittest.SynchronousTestCase):
    """One random run. It fails as a test does."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = Random(seed)
        self.world = World(seed, 5)
        self.world.run_until(self.world.quiet, 30.0, "the start")
        self.member = self.random.choice((1, 2, 5))
        self.others = [each for each in self.world.nodes if each != self.member]
        self.network = HttpNetwork(self.world, self.random)
        self.host, self.spare, self.copy = (
            SimulatedHost(self.network, name, self.member, presence)
            for name, presence in [("host1", "running"), ("host2", "gone"), ("host3", "running")]
        )
        self.world.run(1.0)
        for host in (self.host, self.spare, self.copy):
            host.on_request = self.check_request
        self.fault = "none"

    # --- invariants ---

    def check_request(self, host: SimulatedHost, method: str, kind: str) -> None:
        self.assertIsNot(host, self.copy, f"the copy's watcher sent {method} for {kind}")
        if method != "DELETE":
            self.assertIn(kind, host.operations, f"{host.name} sent {method} for an operation that is over")
            self.assertTrue(host.is_connected, f"{host.name} sent {method}, but would not see the end")
        elif host.is_connected:
            self.assertNotIn(kind, host.operations, f"{host.name} ended an operation that lasts")

    def views(self) -> list:
        return [self.world.nodes[each].driver.view for each in self.others if self.world.nodes[each].able]

    def hold(self, seconds: float, kinds: tuple[str, ...] = (), is_copy: bool = False) -> None:
        """Let time pass, and check that the master lists the member as absent for one of ``kinds``."""
        for _ in range(round(seconds / STEP_S)):
            self.world.run(STEP_S)
            if not kinds or self.fault not in HARMLESS:
                continue
            for view in (each for each in self.views() if each.master == each.node_id):
                self.assertEqual(view.standing_of(self.member).name, "INACTIVE")
                self.assertIn(view.absence_kind_of(self.member), kinds)
                self.assertEqual(view.absence_traits_of(self.member).copying, is_copy)

    def is_back(self) -> bool:
        nodes = self.world.nodes.values()
        return self.world.quiet() and not any(each.driver.absences.in_progress() for each in nodes)

    # --- operations ---

    def last(self, *kinds: str, is_copy: bool = False) -> None:
        """Let an operation last, with the fault in its middle. Some outlast an estimate, and need extensions."""
        self.hold(0.5)
        self.hold(self.random.uniform(1.0, 2.0), kinds, is_copy)
        if self.fault == "watcher_restart":
            self.random.choice((self.host, self.host, self.spare)).restart()
        elif self.fault == "platform_outage":
            self.host.is_connected = False
            self.host.report()
            self.hold(self.random.uniform(0.5, 3.0), kinds, is_copy)
            self.host.is_connected = True
        elif self.fault == "node_crash":
            self.world.crash(victim := self.random.choice(self.others[:2]))
            self.hold(self.random.uniform(0.5, 3.0), kinds, is_copy)
            self.world.restart(victim)
        is_long = kinds != ("suspend",) and self.random.random() < 0.15
        self.hold(50.0 if is_long else self.random.uniform(0.5, 7.0), kinds, is_copy)

    def freeze(self) -> None:
        self.world.freeze(self.member, loses_packets=self.random.random() < 0.5)

    def suspend(self) -> None:
        self.freeze()
        self.host.change("paused", "suspend")
        self.last("suspend")
        self.world.thaw(self.member)
        self.host.change("running")

    def save(self) -> None:
        self.freeze()
        self.host.change("paused", "suspend")
        self.hold(0.5)
        self.host.change("gone")
        self.last("suspend")
        if self.random.random() < 0.5:
            self.host, self.spare = self.spare, self.host
        self.world.thaw(self.member)
        self.host.change("running")

    def snapshot(self) -> None:
        self.freeze()
        self.host.change("paused", "snapshot")
        self.last("snapshot")
        self.world.thaw(self.member)
        self.host.change("running")

    def migrate(self) -> None:
        kinds = ("migrate_out", "migrate_in")
        self.spare.change("paused", "migrate_in")
        self.hold(self.random.uniform(0, 0.3))
        self.host.change("running", "migrate_out")
        self.last(*kinds, is_copy=True)
        self.freeze()
        self.hold(self.random.uniform(0.1, 4.0), kinds, is_copy=True)
        self.world.thaw(self.member)
        self.host, self.spare = self.spare, self.host
        self.host.change("running")
        self.hold(self.random.uniform(0, 1.0))
        self.spare.change("gone")

    def flicker(self) -> None:
        """Pause the guest several times for a moment, so that ends and announcements overtake each other."""
        for _ in range(self.random.randint(1, 4)):
            self.freeze()
            self.host.change("paused", "suspend")
            self.world.run(self.random.choice((0.0, 0.005, 0.05, 0.3)))
            self.world.thaw(self.member)
            self.host.change("running")
            self.world.run(self.random.choice((0.0, 0.005, 0.05)))

    def shut_down(self) -> None:
        """Announce a reboot in the guest, and then take a VM snapshot of it, or start it paused at once."""
        self.world.nodes[self.member].driver.absences.begin("reboot", 300.0)
        is_started_paused = self.random.random() < 0.5
        self.hold(0.3 if is_started_paused else 2.0)
        self.world.crash(self.member)
        if is_started_paused:
            self.host.change("gone")
        self.host.change("paused", "suspend" if is_started_paused else "snapshot")
        self.last("reboot")
        self.host.change("running")
        self.world.restart(self.member)

    def perform(self, operation: str, fault: str) -> None:
        self.fault, network = fault, self.network
        network.delay_s, network.loss = 0.3 if fault == "slow_http" else 0.01, 0.3 if fault == "lossy_http" else 0.0
        getattr(self, operation)()
        self.hold(1.0)
        network.delay_s, network.loss = 0.01, 0.0
        self.world.run_until(self.is_back, RETURN_S, "the member's return", STEP_S)
        self.hold(3.0)  # any lost request has timed out by now
        self.world.run_until(self.is_back, RETURN_S, "the end of late announcements", STEP_S)
        self.hold(1.5)


@cpu_bound
@thorough
class RandomRunTests(unittest.SynchronousTestCase):
    def run_seed(self, seed: int) -> None:
        """Perform each operation once. Consecutive seeds give each operation each fault."""
        with capturedLogs() as logged:
            run = WatcherRun(seed)
            for operation in run.random.sample(OPERATIONS, len(OPERATIONS)):
                fault = FAULTS[(seed + OPERATIONS.index(operation)) % len(FAULTS)]
                try:
                    run.perform(operation, fault)
                except AssertionError as error:
                    raise AssertionError(f"seed {seed}, {operation} with {fault}: {error}") from error
            run.world.check()
        self.assertEqual([each["log_failure"] for each in logged if "log_failure" in each], [], f"seed {seed}")

    def test_absence_covers_each_operation_and_ends_with_it(self) -> None:
        for seed in range(FIRST_SEED, FIRST_SEED + len(FAULTS) * (10 if THOROUGH else 1)):
            self.run_seed(seed)
