"""``vbcast bench freeze --table``: compare pauses and slow machines, announced, unannounced and on etcd.

The situations with pauses are:

* ``long``, ``cluster``: one pause of one server, or of all.
* ``firewall``: one short pause, after which the server's established peer connections stay dropped.
* ``repeated``: several pauses of the same server.
* ``overlap``, ``bystander``: as ``long``, while all three VMs are being migrated, or only those of the first leader and
  of ``follower 2``. Their target applies to the rows ``each``; see :func:`over_victims`.
"""

import statistics
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.bench import baselines, lossy_pause, runner, slowdowns
from txvbcast.bench.clusters import Baseline, LocalNodes, local_nodes
from txvbcast.bench.conditions import NODES, with_baselines
from txvbcast.bench.report import number, progress, show_conditions, write_report
from txvbcast.cli.output.tables import console, table
from txvbcast.deploy.init_files import CERTS, DEFAULT_HOST, write_cluster
from txvbcast.deploy.local_cluster import BASE_PORTS, signals_as_interrupt
from txvbcast.runtime.text import printable
from txvbcast.security.cert_dir import CertDirectory

if TYPE_CHECKING:
    from txvbcast.bench.member_client import MemberClient

ANNOUNCED, UNANNOUNCED, ETCD = "announced", "unannounced", "etcd"
#: After each pause, the load continues until the paused members serve again, within these limits.
REST_S_MIN, REST_S_MAX = 3.0, 20.0
#: How long a pause waits for the confirmation of its announcement. It then begins regardless, as most VM changes do.
CONFIRM_S: Final = 2.0
#: The time from the start of each overlapping operation to the next one or the pause, and an adapter's estimate.
COPY_S, COPY_EXPECTED_S = 1.0, 60.0
_POLL_INTERVAL_S: Final = 0.25
#: The paused members, as a part of the list of servers that begins with the leader.
PAUSED: Final = {"leader": slice(1), "follower": slice(-1, None), "follower 2": slice(1, 2), "all": slice(None)}
VICTIMS: Final = ("leader", "follower", "follower 2")
HEADINGS: Final = ("situation", "paused", "run", ">failed", ">gap, s", ">leases", ">back, s")
SLOW_HEADINGS: Final = ("situation", "slow", "run", ">failed", ">gap, s", ">leases", ">median, ms")


@attrs.frozen
class Situation:
    """A kind of pause or slowdown.

    :ivar pause_s: the length of each pause, or None for the value of ``--freeze``.
    :ivar paused: keys of :data:`PAUSED`, which are measured in turn.
    :ivar copied: the number of members, beginning with the leader, whose VMs have an operation that begins before the
        pause and cannot wait for a slot. Only these operations are then announced.
    :ivar slow: the resource that is slowed down, in place of a pause. Only the leader then announces.
    :ivar load: the fraction of ``--rate`` that the clients send.
    """

    pause_s: float | None = None
    count: int = 1
    loses_connections: bool = False
    paused: tuple[str, ...] = ("leader", "follower")
    copied: int = 0
    slow: Literal["", "disk", "cpu"] = ""
    load: float = 1.0

    def roles(self, pids: list[int], paused: str) -> tuple[list[int], list[int]]:
        """Return the victims and the members that announce, given all process IDs with the leader's first."""
        victims = pids[PAUSED[paused]]
        return victims, pids[:1] if self.slow else pids[: self.copied] or victims


SITUATIONS: Final = {
    "long": Situation(),
    "firewall": Situation(0.2, loses_connections=True),
    "repeated": Situation(2.5, count=8),
    "cluster": Situation(paused=("all",)),
    "overlap": Situation(paused=VICTIMS, copied=NODES),
    "bystander": Situation(paused=VICTIMS, copied=NODES - 1),
    "disk": Situation(paused=("leader", "all"), slow="disk"),
    "cpu": Situation(paused=("leader", "all"), slow="cpu", load=0.3),
}


@attrs.frozen
class ClientTotals:
    """The results of a group of clients.

    :ivar gap_s: the longest time for which one of them had no successful put.
    :ivar example: the error of one failed put, or an empty string.
    :ivar median_ms: the median latency of the puts that were sent during a slowdown, or None if there were none.
    """

    requests: int
    failed: int
    lost_leases: int
    gap_s: float
    example: str
    median_ms: float | None = None


@attrs.frozen
class PauseRow:
    """The results of one situation on one new cluster.

    :ivar run: ``announced``, ``unannounced`` or ``etcd``.
    :ivar on_running: the clients of the members that were not paused or slowed down.
    :ivar on_paused: the other clients.
    :ivar back_s: the longest time from the end of a pause until a paused member served again, or None if one did not.
    """

    situation: str
    paused: str
    run: str
    on_running: ClientTotals
    on_paused: ClientTotals
    back_s: float | None


@attrs.frozen
class _Subject:
    """A cluster to pause.

    :ivar prepared: returns the context manager that surrounds a pause, given the process IDs of the members that
        announce, its length, and whether their operations overlap.
    """

    system: LocalNodes | Baseline
    certs: CertDirectory
    prepared: Callable[[Sequence[int], float, bool], AbstractContextManager[object]] = lambda *_: nullcontext()


def selected(only: Sequence[str] | None) -> Sequence[str]:
    """Return the situations to measure: those of ``--only``, or all that are possible on this machine.

    :raises click.UsageError: if one of ``only`` is not possible.
    """
    names, reason = only or tuple(SITUATIONS), slowdowns.no_slow_disks_reason()
    if not reason or "disk" not in names:
        return names
    if only:
        raise click.UsageError(f"cannot measure the situation disk: {reason}")
    progress(f"skipping the situation disk: {reason}")
    return [name for name in names if name != "disk"]


def report(names: Sequence[str], freeze_s: float, rate_per_s: float, as_json: bool) -> int:
    """Measure the named situations, print the table, and return the exit code."""
    conditions = with_baselines((), freeze_s + REST_S_MIN, freeze_s=freeze_s, rate_per_s=rate_per_s)
    starters = {ANNOUNCED: partial(_ours, True), UNANNOUNCED: partial(_ours, False)}
    for program in baselines.found((ETCD,)).values():
        starters[ETCD] = partial(_etcd, program, conditions["peers"])
    rows = []
    found: dict[tuple[Situation, str, str], tuple[ClientTotals, ClientTotals, float | None]] = {}
    for name in names:
        situation = SITUATIONS[name]
        for paused in situation.paused:
            for run, start in starters.items():
                # An operation that is not announced has no effect, so situations share those runs.
                key = (situation if run == ANNOUNCED else attrs.evolve(situation, paused=(), copied=0), paused, run)
                if key not in found:
                    progress(f"measuring {name}, {paused}, {run}")
                    with start(situation) as subject:  # a new cluster, because nodes remember earlier pauses
                        found[key] = _measure(subject, situation, paused, freeze_s, rate_per_s * situation.load)
                rows.append(PauseRow(name, paused, run, *found[key]))
    missed = list(missed_targets(rows))
    documents = {
        "pauses": [attrs.asdict(row) for row in rows],
        "over_victims": [attrs.asdict(row) for row in over_victims(rows)],
        "missed": missed,
    }
    write_report(as_json, conditions, documents, lambda: _show(conditions, rows, missed))
    return ExitCode.REFUSED if missed else ExitCode.DONE


def over_victims(rows: Sequence[PauseRow]) -> list[PauseRow]:
    """Combine the rows of all victims, for each run with overlapping operations.

    Announcements move mastership, and thus change which victim costs an election. Single victims are not comparable.
    """
    groups: dict[tuple[str, str], list[PauseRow]] = {}
    for row in rows:
        if SITUATIONS[row.situation].copied:
            groups.setdefault((row.situation, row.run), []).append(row)
    return [
        PauseRow(
            situation,
            "each",
            run,
            _combined([row.on_running for row in group]),
            _combined([row.on_paused for row in group]),
            _longest([row.back_s for row in group]),
        )
        for (situation, run), group in groups.items()
    ]


def _combined(parts: Sequence[ClientTotals]) -> ClientTotals:
    return ClientTotals(
        requests=sum(each.requests for each in parts),
        failed=sum(each.failed for each in parts),
        lost_leases=sum(each.lost_leases for each in parts),
        gap_s=max(each.gap_s for each in parts),
        example=next((each.example for each in parts if each.example), ""),
    )


def _longest(backs_s: Sequence[float | None]) -> float | None:
    return None if None in backs_s else max(filter(None, backs_s))


def _judged(row: PauseRow) -> ClientTotals:
    return row.on_paused if SITUATIONS[row.situation].slow and row.paused == "all" else row.on_running


def missed_targets(rows: Sequence[PauseRow]) -> Iterator[str]:
    """Describe each row whose running members served worse than etcd's, or worse than without an announcement."""
    compared = [row for row in rows if not SITUATIONS[row.situation].copied] + over_victims(rows)
    totals = {(row.situation, row.paused, row.run): _judged(row) for row in compared}
    yardsticks = {ANNOUNCED: (UNANNOUNCED, ETCD), UNANNOUNCED: (ETCD,), ETCD: ()}
    for (situation, paused, run), own in totals.items():
        for yardstick in yardsticks[run]:
            other = totals.get((situation, paused, yardstick), own)
            if own.failed > other.failed:
                yield f"{situation}, {paused}: {run} failed more requests than {yardstick}: {own.example}"
            if own.lost_leases > other.lost_leases:
                yield f"{situation}, {paused}: {run} lost more leases than {yardstick}"


@contextmanager
def _ours(announces: bool, situation: Situation) -> Iterator[_Subject]:
    with local_nodes(tls=True, as_guests=situation.slow == "cpu") as nodes:
        nodes.wait_until_settled()
        certs = CertDirectory(nodes.cluster.admin.parent)
        yield _Subject(nodes, certs, partial(_announced, nodes)) if announces else _Subject(nodes, certs)


@contextmanager
def _etcd(program: str, versions: dict[str, str], situation: Situation) -> Iterator[_Subject]:
    with signals_as_interrupt(), tempfile.TemporaryDirectory(prefix="vbcast-bench-") as directory:
        write_cluster(Path(directory), NODES, [DEFAULT_HOST], BASE_PORTS.start, "bench", insecure=False)
        certs = CertDirectory(Path(directory, CERTS))
        with baselines.running(ETCD, program, NODES, certs) as running:
            versions[ETCD] = running.version
            yield _Subject(Baseline(running), certs)


@contextmanager
def _announced(nodes: LocalNodes, pids: Sequence[int], pause_s: float, overlaps: bool) -> Iterator[None]:
    """Announce as a platform does: like a hook, which waits, or for overlapping operations like a polling adapter."""
    apis = {node.pid: node.api for node in nodes.cluster.nodes.values()}
    body = {
        "kind": "freeze",
        "expected_ms": round(pause_s * 1000),
        "wait_ms": round(CONFIRM_S * 1000),
    }
    if overlaps:
        body |= {"kind": "migrate_out", "expected_ms": round((pause_s + COPY_EXPECTED_S) * 1000), "wait_ms": 1}
    changes = []
    for api in (apis[pid] for pid in pids):
        changes.append((api, api.send("POST", "/v1/inactive", body=body, wait_s=CONFIRM_S).field("change_id", int)))
        time.sleep(COPY_S if overlaps else 0.0)
    yield
    for api, change_id in changes:
        try:
            api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})
        except CommandError as error:
            if error.kind != "not-found":  # a node ends an overdue absence itself
                raise


def _measure(
    subject: _Subject, situation: Situation, paused: str, freeze_s: float, rate_per_s: float
) -> tuple[ClientTotals, ClientTotals, float | None]:
    from txvbcast.bench.member_client import member_client  # grpcio is optional

    pause_s = situation.pause_s or freeze_s
    with ExitStack() as stack:
        stack.callback(lossy_pause.heal)
        # With a shared certificate, they would be drained like one client that knows all members.
        running = {
            pid: stack.enter_context(member_client(address, subject.certs.files(f"node{k}"), rate_per_s / NODES))
            for k, (address, pid) in enumerate(subject.system.etcd_servers().items(), 1)
        }
        time.sleep(runner.WARM_UP_S)
        pids, announcing = situation.roles(list(subject.system.etcd_servers().values()), paused)
        stopped = [running.pop(pid) for pid in pids]
        begin_s, backs_s = time.monotonic(), []
        for _ in range(situation.count):
            announced = subject.prepared(announcing, pause_s, bool(situation.copied or situation.slow))
            began_s, resumed_s = _inject(situation, pids, pause_s, announced)
            time.sleep(REST_S_MIN)
            backs_s += [_wait_until_served(client, resumed_s) for client in stopped]
        end_s = time.monotonic()
    slow_s = (began_s, resumed_s) if situation.slow else None
    on_running, on_paused = (_totals(clients, begin_s, end_s, slow_s) for clients in (running.values(), stopped))
    return on_running, on_paused, _longest(backs_s)


def _inject(
    situation: Situation, pids: Sequence[int], length_s: float, announced: AbstractContextManager[object]
) -> tuple[float, float]:
    """Pause or slow down the processes, and return the times at which that began and ended."""
    with ExitStack() as absence:
        if situation.slow == "disk":  # a backup of other VMs already loads the storage
            with slowdowns.slow_disks(pids):
                began_s = time.monotonic()
                absence.enter_context(announced)
                time.sleep(max(0.0, began_s + length_s - time.monotonic()))
            return began_s, time.monotonic()
        absence.enter_context(announced)
        began_s = time.monotonic()
        if situation.slow == "cpu":
            with slowdowns.throttled(pids):
                time.sleep(length_s)
        else:
            lossy_pause.pause(pids, length_s, situation.loses_connections)
        return began_s, time.monotonic()


def _wait_until_served(client: MemberClient, resumed_s: float) -> float | None:
    while (took_s := client.served_after_s(resumed_s)) is None and time.monotonic() < resumed_s + REST_S_MAX:
        time.sleep(_POLL_INTERVAL_S)
    return took_s


def _totals(
    clients: Collection[MemberClient], begin_s: float, end_s: float, slow_s: tuple[float, float] | None
) -> ClientTotals:
    latencies_s = [each for client in clients for each in client.latencies_s(*slow_s)] if slow_s else []
    errors = [error for client in clients for error in client.errors]
    return ClientTotals(
        requests=sum(client.load.sent for client in clients),
        failed=len(errors),
        lost_leases=sum(client.lost_leases for client in clients),
        gap_s=max((client.gap_s(begin_s, end_s) for client in clients), default=0.0),
        example=next(iter(errors), ""),
        median_ms=1000 * statistics.median(latencies_s) if latencies_s else None,
    )


def _show(conditions: Mapping[str, Any], rows: Sequence[PauseRow], missed: Sequence[str]) -> None:
    show_conditions(conditions)
    pauses = [row for row in rows if not SITUATIONS[row.situation].slow] + over_victims(rows)
    slow = [row for row in rows if SITUATIONS[row.situation].slow]
    for shown, headings, others in ((pauses, HEADINGS, "running"), (slow, SLOW_HEADINGS, "healthy")):
        if shown:
            clients = f"the {others} members' clients (and the {headings[1]} members')"
            click.echo(f"\nfailed puts, longest gap and lost leases of {clients}")
            console().print(table(headings, [_cells(row) for row in shown]))
    for line in missed:
        click.echo(printable(f"missed: {line}"))


def _cells(row: PauseRow) -> list[str]:
    running, paused = (
        (each.failed, number(each.gap_s, 1), each.lost_leases, number(each.median_ms, 0))
        if each.requests
        else ("-",) * 4
        for each in (row.on_running, row.on_paused)
    )
    back = f"over {REST_S_MAX:g}" if row.back_s is None else number(row.back_s, 1)
    *cells, median = (f"{a} ({b})" for a, b in zip(running, paused, strict=True))
    return [row.situation, row.paused, row.run, *cells, median if SITUATIONS[row.situation].slow else back]
