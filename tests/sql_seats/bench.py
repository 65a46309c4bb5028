"""Take a large PostgreSQL table through a snapshot, a join, a restart and a backup, under a light load.

The exit code is 1 if a request fails, the lease is lost, the restart reloads the table, or memory grows with the rows.
"""

import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from examples.postgres_bank.sandbox.script import argument_parser, workspace
from examples.postgres_bank.sandbox.waiting import TIMEOUT_S
from examples.sql_seats.sandbox.cluster import SCHEMA
from examples.sql_seats.sandbox.databases import Database, temporary_database
from tests.sql_seats.cluster import POLL_INTERVAL_S, SeatsCluster
from tests.sql_seats.load import HOLDER_SQL, Load
from txvbcast.bench.host_info import peak_memory_bytes
from txvbcast.bench.peak import PeakSampler
from txvbcast.client import blocking
from txvbcast.client.blocking_kv import Lease
from txvbcast.store.space import used_bytes

MIB = 1 << 20
#: The target for the difference of a node's peak memory between the sizes.
MEMORY_DIFFERENCE_MIB = 50
#: The load goes to the first two nodes. This one is restarted and backed up.
SUBJECT = 3

STEP_HEADINGS = (
    "rows",
    "step",
    "duration",
    "longest gap, SQL",
    "longest gap, puts",
    "failed",
    "lease",
    "peak MiB by node",
)
SIZE_HEADINGS = "rows", "dump", "backup", "peak of a data directory", "restart reloads the table", "load average"


@dataclass
class Result:
    """The results for one number of rows.

    :ivar peak_mib: each node's highest resident memory, across its restart.
    :ivar misses: the missed targets.
    """

    rows: int
    dump_bytes: int = 0
    backup_bytes: int = 0
    directory_bytes: int = 0
    is_reloaded: bool = False
    load_average: float = 0.0
    peak_mib: dict[int, int] = field(default_factory=dict)
    misses: list[str] = field(default_factory=list)


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def print_headings(headings: tuple[str, ...]) -> None:
    print_row(*headings)
    print_row(*["---"] * len(headings))


class Steps:
    """The steps of the benchmark, on a running cluster.

    :param spare: the empty database of the node that joins.
    """

    def __init__(self, cluster: SeatsCluster, spare: Database, result: Result) -> None:
        self._cluster, self._spare, self._result = cluster, spare, result

    def snapshot(self) -> None:
        self._cluster.snapshot(*self._cluster.nodes)
        self._result.dump_bytes = self._cluster.status_of(SUBJECT)["state_on_disk"]["size_bytes"]

    def join(self) -> None:
        node = self._cluster.add_member(self._spare)
        node.start()
        self._cluster.wait_normal()
        self._cluster.read(node.node_id, "SELECT 1")

    def restart(self) -> None:
        # The load leaves the last row alone, so only a reload changes the transaction that wrote it.
        writer = f"SELECT xmin::text FROM seats WHERE seat = {self._result.rows}"
        before = self._cluster.read(SUBJECT, writer)
        self._cluster[SUBJECT].stop()
        self._cluster[SUBJECT].start()
        self._cluster.wait_normal()
        self._result.is_reloaded = self._cluster.read(SUBJECT, writer) != before

    def backup(self) -> None:
        from examples.postgres_bank.sandbox.cluster import vbcast  # it imports the driver

        file = self._cluster.directory / "backup"
        vbcast("--node", self._cluster.http(SUBJECT), "--cert", str(self._cluster.admin), "backup", str(file))
        self._result.backup_bytes = file.stat().st_size


class Meter:
    """Measures what the steps cost the load, the lease and the nodes."""

    def __init__(
        self, cluster: SeatsCluster, load: Load, client: blocking.Client, lease: Lease, result: Result
    ) -> None:
        self._cluster, self._load, self._client, self._lease, self._result = cluster, load, client, lease, result
        self._counted_s = 0.0  # the failures up to this time have been reported
        client.put("leased", b"", lease=lease, timeout=TIMEOUT_S)
        self._wait_for_successes()

    def measure(self, step: Callable[[], None]) -> None:
        """Run a step, print its row, and record the targets that it has missed."""
        result, load, began_s = self._result, self._load, time.monotonic()
        step()
        ended_s = time.monotonic()
        self._wait_for_successes()  # to end the gaps that are still open
        gaps_s = [max(each.longest_gap_s(began_s, ended_s) for each in kind) for kind in (load.bookings, load.puts)]
        failures: Counter[str] = load.failures_since(self._counted_s)
        self._counted_s = time.monotonic()
        is_lost = bool(self._lease.lost) or self._client.get("leased", timeout=TIMEOUT_S) is None
        for node_id, node in self._cluster.nodes.items():
            peak_mib = round((peak_memory_bytes(node.pid) or 0) / MIB)
            result.peak_mib[node_id] = max(peak_mib, result.peak_mib.get(node_id, 0))
        times = f"{ended_s - began_s:.1f} s", *(f"{gap_s:.2f} s" for gap_s in gaps_s)
        memory = ", ".join(map(str, result.peak_mib.values()))
        print_row(f"{result.rows:,}", step.__name__, *times, failures.total(), "lost" if is_lost else "held", memory)
        result.misses += [f"{step.__name__}: {count} requests failed: {error}" for error, count in failures.items()]
        if is_lost:
            result.misses.append(f"{step.__name__}: the lease is lost: {self._lease.lost or 'its key is gone'}")

    def _wait_for_successes(self) -> None:
        now_s, senders = time.monotonic(), self._load.senders
        self._cluster.wait(
            "every sender has succeeded", lambda: all(each.has_succeeded_since(now_s) for each in senders)
        )


def create_table(database: Database, rows: int) -> None:
    database.query(f"{SCHEMA} TRUNCATE seats")
    database.query(f"INSERT INTO seats SELECT seat, 20, {HOLDER_SQL} FROM generate_series(1, {rows}) AS seat")
    database.query("VACUUM ANALYZE")
    database.query("CHECKPOINT")


def run(directory: Path, rows: int, timeout_s: int, postgres_prefix: Path | None) -> Result:
    """Measure all steps on a new cluster whose table has this many rows."""
    result = Result(rows)
    with ExitStack() as stack:
        *databases, spare = [stack.enter_context(temporary_database("postgresql", postgres_prefix)) for _ in range(4)]
        for database in databases:
            create_table(database, rows)
        create_table(spare, 0)
        cluster = stack.enter_context(closing(SeatsCluster(directory, databases)))
        cluster.timeout_s += rows / 2000

        def largest_directory() -> int:
            return max(used_bytes(node.data_dir) for node in tuple(cluster.nodes.values()))

        disk = stack.enter_context(PeakSampler(largest_directory, POLL_INTERVAL_S))
        cluster.start()
        cluster.wait_all("the initial rows are in a snapshot", lambda status: status["state_on_disk"]["made"] > 0)
        client = stack.enter_context(cluster.client())
        lease = stack.enter_context(client.lease(timeout_s, timeout_s))
        load = Load([cluster[1].api, cluster[2].api], rows - 1, timeout_s)
        with load.running():
            steps, meter = Steps(cluster, spare, result), Meter(cluster, load, client, lease, result)
            for step in steps.snapshot, steps.join, steps.restart, steps.backup:
                meter.measure(step)
        result.directory_bytes, result.load_average = disk.peak, os.getloadavg()[0]
        if (joined := spare.query("SELECT count(*) FROM seats")[0][0]) != rows:
            result.misses.append(f"join: the new member has {joined:,} rows")
    if result.is_reloaded:
        result.misses.append("restart: the table was reloaded")
    return result


def missed_targets(results: list[Result]) -> list[str]:
    misses = [f"{result.rows:,} rows, {miss}" for result in results for miss in result.misses]
    for node_id in results[0].peak_mib:
        peaks = [result.peak_mib[node_id] for result in results]
        if max(peaks) - min(peaks) > MEMORY_DIFFERENCE_MIB:
            misses.append(
                f"the peak memory of node {node_id} differs by {max(peaks) - min(peaks)} MiB between the sizes"
            )
    return misses


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument(
        "--rows", type=int, nargs="+", default=[100_000, 1_000_000], metavar="N", help="(default: 100000 1000000)"
    )
    parser.add_argument(
        "--timeout", type=int, default=5, help="seconds for a request, and the lease's TTL (default: 5)"
    )
    options = parser.parse_args()
    if min(options.rows) < 10 or not 2 <= options.timeout <= 600:
        parser.error("--rows must be at least 10, and --timeout from 2 to 600")
    print_headings(STEP_HEADINGS)
    results = []
    with workspace() as parent:
        for rows in options.rows:
            with TemporaryDirectory(dir=parent) as directory:
                results.append(run(Path(directory), rows, options.timeout, options.postgres))
    print()
    print_headings(SIZE_HEADINGS)
    for each in results:
        sizes = (f"{size / MIB:,.0f} MiB" for size in (each.dump_bytes, each.backup_bytes, each.directory_bytes))
        print_row(f"{each.rows:,}", *sizes, "yes" if each.is_reloaded else "no", f"{each.load_average:.1f}")
    if misses := missed_targets(results):
        sys.exit("\n".join(f"missed: {miss}" for miss in misses))


if __name__ == "__main__":
    main()
