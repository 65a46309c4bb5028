"""Migrations of three small guests under real libvirt, with the watchers and the hook, and in silence.

The members are stand-ins: plain processes that are stopped while their guests are paused (``small_guests.py``).
CI starts all three migrations at once through the hook, and no write may fail. ``--thorough`` adds live migrations, a
control without the hook, and a bystander whose failover and freeze hook must be within 2 s of silence.
"""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count

from twisted.logger import Logger

from tests.adapters.libvirt_daemons import PATH, VBCAST, Daemon
from tests.adapters.watcher_case import WatcherCase
from tests.cluster.load import Load
from tests.guest.lab_case import TOLERANCE_S
from tests.guest.small_guests import GUESTS, Pause, SmallGuests, overlaps
from tests.patience import WAIT_S
from tests.tiers import exclusive, sensitive, thorough

log = Logger()

PAIRS = [f"{guest}=node{node}" for node, guest in GUESTS.items()]
#: The time for which a migration copies memory. It exceeds the heartbeat timeout.
COPY_S = 4
TTL_S = 10
#: The time after which a failover is no longer awaited.
LIMIT_S = 2 * TTL_S


def commits_between(load: Load, began_s: float, ended_s: float) -> int:
    """Return the number of writes that were both sent and committed in a period."""
    return sum(began_s < each.sent_s and each.answered_s < ended_s for each in load.committed())


class MigrationCase(WatcherCase):
    members = ("node1", "node2", "node3")

    def setUp(self) -> None:
        super().setUp()
        self.start()
        self._numbers = count()

    def install_hook(self, daemon: Daemon) -> None:
        """Install the hook with its default options, and the watcher's settings."""
        settings = self.hosts / "libvirt.env"
        variables = {
            "VBCAST_TOKEN": self.token,
            "VBCAST_CA": self.cluster.admin.with_name("ca.pem"),
            "VBCAST_NODE": ",".join(node.api.address for node in self.cluster.nodes.values()),
            "WATCH": " ".join(PAIRS),
        }
        settings.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        command = [VBCAST, "hook", "libvirt-turn", "--install", "--settings", settings, "--path", daemon.hook]
        subprocess.run(command, env={"PATH": PATH}, check=True, stdout=subprocess.DEVNULL)

    @contextmanager
    def guests(self, used_mib: int, *, has_watchers: bool, has_hook: bool) -> Iterator[SmallGuests]:
        """Run the guests on two new hosts."""
        with ExitStack() as stack:
            daemons = [Daemon(self.hosts / str(next(self._numbers))) for _ in range(2)]
            for daemon in daemons:
                if has_hook:
                    self.install_hook(daemon)
                stack.callback(daemon.kill)
                daemon.start()
            guests = SmallGuests(*daemons, used_mib)
            for watcher in [self.spawn(daemon.uri, *PAIRS) for daemon in daemons if has_watchers]:
                stack.callback(watcher.stop)
                self.wait_logged(watcher, "connected to libvirt")
            self.wait_home()
            self.mark_events()
            yield guests

    @contextmanager
    def stand_ins(self, guests: SmallGuests) -> Iterator[list[Pause]]:
        with guests.stopping({k: node.pid for k, node in self.cluster.nodes.items()}) as pauses:
            yield pauses
            self.wait_home()

    def migrate_all(self, *, is_live: bool, has_hook: bool) -> tuple[list[Pause], Load]:
        """Start all three migrations at once, while clients write through every member without retries."""
        with self.guests(4 * COPY_S, has_watchers=True, has_hook=has_hook) as guests, self.load(*GUESTS) as load:
            began_s = load.wait_committed(10)
            with self.stand_ins(guests) as pauses, ThreadPoolExecutor(len(GUESTS)) as threads:
                for migration in [threads.submit(guests.migrate, node, 4, is_live) for node in GUESTS]:
                    migration.result()
            ended_s = load.wait_committed(10)
            self.assertEqual(guests.arrived(), list(GUESTS.values()))
        self.assertEqual(sorted(each.guest for each in pauses), list(GUESTS.values()))
        log.info(
            "{failed} of {sent} writes failed in {took_s:.1f} s; longest gap {gap_s:.2f} s; load {load:.1f}; {pauses}",
            failed=len(load.failed()),
            sent=len(load.submissions),
            took_s=ended_s - began_s,
            gap_s=load.longest_gap_s(began_s, ended_s),
            load=os.getloadavg()[0],
            pauses=pauses,
        )
        return pauses, load


@thorough
@sensitive
class TurnTests(MigrationCase):
    def assert_migrations_take_turns(self, is_live: bool) -> None:
        pauses, load = self.migrate_all(is_live=is_live, has_hook=True)
        self.assertEqual(overlaps(pauses), [])
        for pause in [] if is_live else pauses:  # a live migration's pause is shorter than the time between writes
            self.assertGreater(commits_between(load, pause.began_s, pause.ended_s), 0, pause)
        self.assert_all_committed(load)
        self.assertEqual([each for node in GUESTS for each in self.events(node, "node_failed")], [])

    def test_three_migrations_at_once_take_turns_and_fail_no_write(self) -> None:
        self.assert_migrations_take_turns(is_live=False)

    @thorough
    def test_three_live_migrations_at_once_take_turns_and_fail_no_write(self) -> None:
        self.assert_migrations_take_turns(is_live=True)

    @thorough
    def test_without_the_hook_pauses_overlap_and_writes_stop(self) -> None:
        pauses, load = self.migrate_all(is_live=False, has_hook=False)
        self.assertNotEqual(overlaps(pauses), [])
        for pair in overlaps(pauses):
            began_s, ended_s = max(each.began_s for each in pair), min(each.ended_s for each in pair)
            self.assertEqual(commits_between(load, began_s, ended_s), 0, pair)


@thorough
@exclusive
class BystanderTests(MigrationCase):
    """Guest 1 is being migrated. Guest 2 is the bystander, in which a leader holds a lease."""

    tolerates_stalls = False

    def bystander(self) -> dict[str, object]:
        return self.cluster[3].status()["members"][1]

    def freeze_hook_s(self, *options: str) -> float:
        began_s = time.monotonic()
        self.admin("hook", "freeze", *options)
        took_s = time.monotonic() - began_s
        self.wait_until("node 2 is absent", lambda: self.bystander()["kind"] == "snapshot")
        self.admin("hook", "thaw")
        self.wait_until("node 2 is back", lambda: self.cluster[2].status()["state"] == "normal")
        return took_s

    def failover_s(self, crash: Callable[[], None] = lambda: None) -> float:
        """Return the time from a leader's crash until its key is free, or about ``LIMIT_S`` if that is longer."""
        key = f"leader{next(self._numbers)}"
        lease = self.cluster[2].api.send("POST", "/v1/leases", body={"ttl_s": TTL_S}, wait_s=WAIT_S).field("lease", int)
        self.admin("kv", "put", key, "guest2", "--lease", lease)

        def is_taken() -> bool:
            return bool(self.cluster[3].api.get("/v1/kv", {"prefix": key, "consistency": "local"}).objects("items"))

        self.wait_until("node 3 has the key", is_taken)
        began_s = time.monotonic()
        crash()
        self.wait_until("the key is free", lambda: not is_taken() or time.monotonic() > began_s + LIMIT_S)
        return time.monotonic() - began_s

    def destroy_bystander(self, guests: SmallGuests) -> None:
        self.cluster[2].freeze()  # unlike a killed process, a dead guest does not refuse connections
        with guests.domain(2) as domain:
            domain.destroy()

    def measure(self, *, is_announced: bool) -> dict[str, float]:
        """Return the time that each of the bystander's events takes during the migration."""
        with (
            self.guests(100, has_watchers=is_announced, has_hook=is_announced) as guests,
            self.stand_ins(guests),
            guests.long_migration(1),
        ):
            if is_announced:
                self.wait_until("node 1 is absent", lambda: self.row()["standing"] == "inactive")
            times_s = {"freeze hook": self.freeze_hook_s()}
            times_s["failover of a program"] = self.failover_s()
            times_s["failover of the guest"] = self.failover_s(lambda: self.destroy_bystander(guests))
            self.cluster[2].kill()
            self.restart(2)
            self.wait_until("node 2 is back", lambda: self.bystander()["standing"] == "normal")
            self.assertEqual(self.row()["standing"], "inactive" if is_announced else "normal")
        return times_s

    def measure_control(self) -> dict[str, float]:
        """Like :meth:`measure`, for an absence that does not say that its member is only being copied."""
        self.admin("inactive", "begin", "--member", "node1", "--kind", "migrate_out", "--expect", "2m")
        times_s = {"freeze hook": self.freeze_hook_s("--wait", f"{TTL_S}s")}
        times_s["failover of a program"] = self.failover_s()
        self.admin("inactive", "end", "--member", "node1")
        return times_s

    def test_long_migration_delays_no_failover_or_freeze_hook_of_another_guest(self) -> None:
        silent, announced = self.measure(is_announced=False), self.measure(is_announced=True)
        control = self.measure_control()
        figures = f"silent: {silent}; announced: {announced}; control: {control}; load {os.getloadavg()[0]:.1f}"
        log.info("{figures}", figures=figures)

        def delayed(times_s: dict[str, float]) -> list[str]:
            return [name for name, time_s in times_s.items() if time_s > silent[name] + TOLERANCE_S]

        self.assertLess(max(silent.values()), LIMIT_S - TOLERANCE_S, figures)
        self.assertEqual(delayed(announced), [], figures)
        self.assertEqual(delayed(control), list(control), figures)
