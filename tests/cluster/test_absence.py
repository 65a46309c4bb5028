"""A cluster under load while its master is absent, with and without an announcement."""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
from twisted.logger import Logger

from tests.cluster.load import Load, Submission, put
from tests.cluster.running import LONG_TIMEOUT_S, ClusterCase
from tests.patience import WAIT_S
from tests.tiers import exclusive, extended, thorough

log = Logger()

#: The project's targets for the longest gap between commits.
GAP_OF_ANNOUNCED_S = 0.1
GAP_OF_UNANNOUNCED_S = 2.0

FREEZE_S = 4.0
#: The number of commits in a baseline period, which is two seconds of load.
QUIET_COMMITS = 400
#: The maximum number of measurements on a machine that also shows long gaps without an absence.
ATTEMPTS = 3


@attrs.frozen
class Gaps:
    """The longest gaps between commits: during an absence and its recovery, and in the surrounding baseline periods."""

    absence_s: float
    quiet_s: float

    def __str__(self) -> str:
        absence_ms, quiet_ms = 1000 * self.absence_s, 1000 * self.quiet_s
        return f"longest gap between commits: {absence_ms:.0f} ms, without an absence {quiet_ms:.0f} ms"


def patient_put(node_id: int) -> Submission:
    """Return a put that does not time out on a busy machine."""
    return attrs.evolve(put(node_id), timeout_s=WAIT_S)


class AnnouncedCase(ClusterCase):
    """Base class for tests in which the master announces an absence, is frozen, and returns."""

    def start_sparing_one(self, nodes: int) -> None:
        """Start a cluster that can commit without one of its nodes. A pair needs the floor for that."""
        for node in self.make(nodes).nodes.values():
            node.config.write_text(node.config.read_text() + "\nquorum: {planned_floor: 1}\n" * (nodes == 2))
        self.run_cluster()

    @contextmanager
    def master_frozen(self, expected_s: float) -> Iterator[None]:
        """Announce an absence of node 1, freeze it during the block, and then wait until it is master again."""
        master = self.cluster[1]
        body = {"kind": "freeze", "expected_ms": round(expected_s * 1000), "wait_ms": round(WAIT_S * 1000)}
        answer = master.api.send("POST", "/v1/inactive", body=body, wait_s=WAIT_S)
        self.assertTrue(answer.field("confirmed", bool), answer.to_json())
        self.assertNotIn("unsafe", answer.to_json())
        master.freeze()
        try:
            yield
        finally:
            master.thaw()
        master.api.send("DELETE", f"/v1/inactive/{answer.field('change_id', int)}", wait_s=WAIT_S)
        self.wait_until("node 1 is master again", lambda: len(self.events(2, "master_changed")) > 1)
        self.wait_home()

    def check_events(self) -> None:
        """Check that mastership moved to another node and back, and that no node failed."""
        stand_in = self.events(1, "master_changed")[0]["master"]
        for node_id in self.cluster.nodes:
            changes = [(event["before"], event["master"]) for event in self.events(node_id, "master_changed")]
            self.assertEqual(changes, [(1, stand_in), (stand_in, 1)], f"changes of master as node {node_id} saw them")
            self.assertEqual(self.events(node_id, "node_failed", "quorum_lost"), [])
            gone = {event["node_id"] for event in self.events(node_id, "node_inactive")}
            self.assertEqual(gone, {1}, f"absences as node {node_id} saw them")


class AnnouncedFreezeTests(AnnouncedCase):
    def check_freeze(self, nodes: int) -> None:
        """Check that transactions commit during a freeze that outlasts the heartbeat timeout, and that none fails."""
        self.start_sparing_one(nodes)
        with self.load(*range(2, nodes + 1), per_s=50, make=patient_put) as load:
            load.wait_committed(10)
            with self.master_frozen(expected_s=WAIT_S):
                timeout_s = time.monotonic() + LONG_TIMEOUT_S
                self.wait_until("the heartbeat timeout has passed", lambda: load.wait_committed(10) > timeout_s + 0.5)
            load.wait_committed(10)
        self.assert_all_committed(load)
        self.check_events()

    def test_three_nodes_keep_committing_while_the_master_is_frozen(self) -> None:
        self.check_freeze(3)

    @extended
    def test_two_nodes_keep_committing_while_the_master_is_frozen(self) -> None:
        self.check_freeze(2)


@exclusive
@thorough
class AnnouncedGapTests(AnnouncedCase):
    tolerates_stalls = False

    def measure(self, load: Load) -> Gaps:
        """Measure one absence, and a baseline period before and after it."""
        self.mark_events()
        times = [time.monotonic(), load.wait_committed(QUIET_COMMITS)]
        with self.master_frozen(FREEZE_S):
            time.sleep(FREEZE_S)
        times += [load.wait_committed(1), load.wait_committed(QUIET_COMMITS)]
        self.check_events()
        before, absence, after = (load.longest_gap_s(*span) for span in itertools.pairwise(times))
        gaps = Gaps(absence, max(before, after))
        log.info("{gaps}", gaps=gaps)
        return gaps

    def check_absence(self, nodes: int) -> None:
        """Check that an announced 4 s freeze at 200 transactions/s causes no failure and no long gap."""
        self.start_sparing_one(nodes)
        with self.load(*range(2, nodes + 1), per_s=200) as load:
            load.wait_committed(QUIET_COMMITS // 4)
            measured = [self.measure(load)]
            while measured[-1].absence_s > GAP_OF_ANNOUNCED_S and len(measured) < ATTEMPTS:
                # Retry only if the baseline shows that the machine was busy.
                self.assertGreater(measured[-1].quiet_s, GAP_OF_ANNOUNCED_S / 2, measured[-1])
                measured.append(self.measure(load))
        self.assert_all_committed(load)
        self.assertLessEqual(measured[-1].absence_s, GAP_OF_ANNOUNCED_S, "; ".join(map(str, measured)))

    def test_commit_gap_is_short_with_three_nodes(self) -> None:
        self.check_absence(3)

    def test_commit_gap_is_short_with_two_nodes(self) -> None:
        self.check_absence(2)


class UnannouncedCase(ClusterCase):
    """Base class for tests in which the master fails and returns."""

    def check_changes(self, nodes: tuple[int, ...]) -> None:
        """Check that mastership moved to another node and back to node 1, and that only node 1 failed.

        If node 3 wins the election, it may first hand back to node 2.
        """
        for node_id in nodes:
            masters = [event["master"] for event in self.events(node_id, "master_changed")]
            self.assertIn(masters, [[2, 1], [3, 1], [3, 2, 1]], f"masters as node {node_id} saw them")
            self.assertEqual(masters, [event["master"] for event in self.events(2, "master_changed")])
            self.assertEqual([event["node_id"] for event in self.events(node_id, "node_failed")], [1])


class CrashTests(UnannouncedCase):
    def test_no_transaction_fails_when_the_master_is_killed_and_it_catches_up(self) -> None:
        cluster = self.start()
        with self.load(2, 3, per_s=50, make=patient_put) as load:
            load.wait_committed(10)
            cluster[1].kill()
            load.wait_committed(20)
            self.wait_until("node 1 has failed", lambda: all(self.events(k, "node_failed") for k in (2, 3)))
            missed = cluster[2].api.get("/v1/status").field("committed", int)
            self.restart(1)
            self.wait_home()
            load.wait_committed(10)
        self.assert_all_committed(load)
        self.check_changes((2, 3))
        self.assertGreater(cluster[1].api.get("/v1/status").field("applied", int), missed)


@thorough
@exclusive
class UnannouncedGapTests(UnannouncedCase):
    tolerates_stalls = False

    def check_gap(self, load: Load, since_s: float) -> None:
        """Check that commits resumed in time."""
        until_s = time.monotonic()
        gap_s = load.longest_gap_s(since_s, until_s)
        message = f"longest gap between commits: {1000 * gap_s:.0f} ms"
        log.info(message)
        self.assertLessEqual(gap_s, GAP_OF_UNANNOUNCED_S, message)

    def test_commits_resume_in_time_after_the_master_is_killed(self) -> None:
        cluster = self.start()
        with self.load(2, 3, per_s=200) as load:
            load.wait_committed(QUIET_COMMITS // 4)
            killed_s = time.monotonic()
            cluster[1].kill()
            load.wait_committed(QUIET_COMMITS)
            self.check_gap(load, killed_s)
            missed = cluster[2].api.get("/v1/status").field("committed", int)
            self.restart(1)
            self.wait_home()
            load.wait_committed(QUIET_COMMITS // 4)
        self.assert_all_committed(load)
        self.check_changes((2, 3))
        self.assertGreater(cluster[1].api.get("/v1/status").field("applied", int), missed)

    def test_commits_resume_in_time_after_the_master_is_frozen(self) -> None:
        cluster = self.start()
        with self.load(2, 3, per_s=200) as load:
            load.wait_committed(QUIET_COMMITS // 4)
            frozen_s = time.monotonic()
            cluster[1].freeze()
            load.wait_committed(QUIET_COMMITS)
            self.check_gap(load, frozen_s)
            cluster[1].thaw()
            self.wait_until("node 1 is master again", lambda: len(self.events(2, "master_changed")) > 1)
            self.wait_home()
            load.wait_committed(QUIET_COMMITS // 4)
        self.assert_all_committed(load)
        self.check_changes((2, 3))
