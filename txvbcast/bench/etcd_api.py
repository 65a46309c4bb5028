"""``vbcast bench etcd-api``: compare txvbcast with etcd under the same etcd API load.

The two clusters are measured in turn, and the targets apply to the median round. Each subscriber has its own stream,
and each put waits until all subscribers have received the previous one.

The column ``node CPU us/call`` is the three nodes' total CPU time per call. On a busy machine, it is more reliable than
throughput. ``client cores`` shows whether the load generator got the 0.1 to 0.3 cores that it needs.
"""

import asyncio
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.bench import baselines, host_info
from txvbcast.bench.clusters import Baseline, LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import ALONE, NODES, PAYLOAD_BYTES, SOME, with_baselines
from txvbcast.bench.etcd_client import connected
from txvbcast.bench.idle_cost import KINDS, IdleCost, measure_held
from txvbcast.bench.large_reads import ALL_PAGES, GROWTH_BOUND, TENTH_PAGES, TIME_BOUNDS, ReadTime, measure_reads
from txvbcast.bench.load import LoadFailed
from txvbcast.bench.load_etcd import PUT, READ, SERIALIZABLE_READ, TRANSACTION, keys_of
from txvbcast.bench.options import count_option, payload_option, seconds_option, several_option
from txvbcast.bench.report import latencies, number, progress, show_conditions, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.bench.watches import WatchLatencies, measure_watches
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

ETCD = "etcd"
#: The loads to measure: the kind of call, the number outstanding, and the nodes that receive them.
LOADS = (
    (PUT, ALONE, "master"),
    (PUT, SOME, "all"),
    (TRANSACTION, SOME, "all"),
    (READ, SOME, "all"),
    (SERIALIZABLE_READ, SOME, "all"),
)
#: Minimum throughput relative to etcd for each kind of call, with 64 outstanding.
BOUNDS = {PUT: 1.0, READ: 0.5, SERIALIZABLE_READ: 0.5}
#: Maximum time to notify all subscribers, relative to etcd.
NOTIFY_BOUND = 2.0
DEFAULT_GROUPS = ("rates", "watchers", "held", "ranges")
GROUPS = (*DEFAULT_GROUPS, "connections")
#: The open files that a node needs besides its etcd connections.
OTHER_FILES = 2500
#: Maximum total size of keys and values, because the load builds all requests in memory first.
PREBUILT_BYTES_MAX = 1 << 30
RATE_HEADINGS = (
    *("call", ">outstanding", "system", ">calls/s", ">p50 ms", ">p99 ms", ">max ms", ">failed"),
    *(">node CPU us/call", ">client cores"),
)
WATCH_HEADINGS = ("system", ">watches", ">median ms", ">worst ms", ">node CPU ms/put", ">client cores")
HELD_HEADINGS = ("held by one node", "system", ">extra MB", ">KB each", ">% of a core", ">% when idle")
READ_HEADINGS = ("read", "system", ">ms")

System = LocalNodes | Baseline


@attrs.frozen
class Sizes:
    """The workload sizes given on the command line.

    :ivar key_bytes: the minimum length of a key.
    :ivar puts: the number of puts that subscribers are notified of.
    :ivar held: the number of watches or leases that one node holds.
    :ivar connections: the number of connections that subscribers or lease holders share.
    :ivar listed: the number of keys that are counted and listed.
    """

    keys: int
    key_bytes: int
    payload_bytes: int
    watchers: int
    puts: int
    held: int
    connections: int
    listed: int


@attrs.define
class EtcdApiResults:
    """All measurements of one ``etcd-api`` run."""

    rates: list[Measurement] = attrs.field(factory=list)
    watched: list[WatchLatencies] = attrs.field(factory=list)
    held: list[IdleCost] = attrs.field(factory=list)
    ranges: list[ReadTime] = attrs.field(factory=list)

    def to_json(self) -> dict[str, Any]:
        return {
            "rates": [measured.to_json() for measured in self.rates],
            "watchers": [attrs.asdict(watched) for watched in self.watched],
            "held": [attrs.asdict(held) for held in self.held],
            "ranges": [attrs.asdict(read) for read in self.ranges],
        }


@click.command(name="etcd-api", short_help="Compare the etcd API's performance with etcd's.")
@several_option("--only", "groups", click.Choice(GROUPS), "GROUP", DEFAULT_GROUPS, "Groups of measurements to run.")
@count_option("--rounds", 3, 99, "Number of rounds for rates and watchers. The median ratio is used.")
@count_option("--keys", 10_000, 1_000_000, "Number of keys to write and read.")
@count_option("--key-bytes", 32, 120, "Size of each key, in bytes.")
@payload_option(PAYLOAD_BYTES)
@count_option("--watchers", 1000, 100_000, "Number of watches on the keys' common prefix.")
@count_option("--puts", 100, 100_000, "Number of sequential puts that the subscribers are notified of.")
@count_option("--held", 10_000, 1_000_000, "Number of watches, leases or connections that one node holds.")
@count_option("--connections", 50, 1000, "Number of connections that subscribers or lease holders share.")
@count_option("--listed", 150_000, 1_000_000, "Number of values of 1 KiB that are counted and listed.")
@seconds_option(3.0)
@json_command
def etcd_api(groups: tuple[str, ...], rounds: int, seconds: float, as_json: bool, **sizes: int) -> int:
    """Run the same etcd gRPC load against three txvbcast nodes and three etcd members.

    The rates group measures puts, compare-and-put transactions, and linearizable and serializable reads. The watchers
    group measures the time from a put until every subscriber is notified. The held group measures the extra memory and
    CPU time that a node needs for many watches, renewed leases or idle leases. The connections group measures the same
    for many connections with one watch each, and needs a high open file limit. The ranges group measures counts, lists
    in pages of 500, and 500 quiet watches that resume far behind.

    The exit code is 1 if a target is missed. Ratios require etcd (see scripts/get-tools).
    """
    wanted = Sizes(**sizes)
    if wanted.keys * (wanted.key_bytes + wanted.payload_bytes) > PREBUILT_BYTES_MAX:
        raise click.BadParameter(f"keys and values exceed {PREBUILT_BYTES_MAX >> 20} MiB", param_hint="--keys")
    if "connections" in groups:
        try:
            host_info.allow_open_files(wanted.held + OTHER_FILES)
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--held") from error
    conditions = {**with_baselines((), seconds), "rounds": rounds, **attrs.asdict(wanted)}
    found = EtcdApiResults()
    for each in range(1, rounds + 1) if {"rates", "watchers"} & {*groups} else ():
        progress(f"round {each} of {rounds}")
        for entered in _systems(conditions["peers"]):
            with entered as system:
                _measure(found, system, groups, wanted, seconds)
    if "held" in groups:
        found.held = [_measure_held(entered, what, wanted, seconds) for what in KINDS for entered in _systems({})]
    if "ranges" in groups:
        found.ranges = [read for entered in _systems(conditions["peers"]) for read in _measure_reads(entered, wanted)]
    if "connections" in groups:
        for entered in _systems({}, settings=f"etcd:\n  connections: {wanted.held}\n"):
            held = _measure_held(entered, "watches", attrs.evolve(wanted, connections=wanted.held), seconds)
            found.held.append(attrs.evolve(held, what="watching connections"))
    targets = targets_of(found, groups)
    documents = {"targets": [target.to_json() for target in targets], **found.to_json()}
    write_report(as_json, conditions, documents, lambda: _show(conditions, found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


# --- measuring ---------------------------------------------------------------------------


def _systems(versions: dict[str, str], settings: str = "") -> Iterator[AbstractContextManager[System]]:
    """Yield one context manager for a txvbcast cluster and one for an etcd cluster, to be run one at a time.

    :param versions: a dictionary to which etcd's version is added.
    :param settings: YAML lines to append to each node's configuration.
    """
    yield local_nodes(settings=settings)
    for name, program in baselines.found((ETCD,)).items():
        yield _baseline(name, program, versions)


@contextmanager
def _baseline(name: str, program: str, versions: dict[str, str]) -> Iterator[Baseline]:
    with baselines.running(name, program, NODES) as running:
        versions[name] = running.version
        yield Baseline(running)


def _run[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine in a new asyncio event loop.

    :raises CommandError: if the coroutine raises :class:`LoadFailed`.
    """
    try:
        return asyncio.run(work)
    except LoadFailed as error:
        raise CommandError("unreachable", f"load generator failed: {error}") from error


def _measure(found: EtcdApiResults, system: System, groups: Sequence[str], sizes: Sizes, seconds: float) -> None:
    """Run the selected throughput and watch benchmarks once on one cluster, and add the results to ``found``."""
    servers = system.etcd_servers()
    keys, value = keys_of(sizes.keys, sizes.key_bytes), b"v" * sizes.payload_bytes
    _run(_fill(tuple(servers), keys, value))
    if "rates" in groups:
        points = [
            Point(system.name, ETCD, NODES, via, call, len(value), count, None, sizes.keys, sizes.key_bytes)
            for call, count, via in LOADS
        ]
        found.rates += measure_all(system, points, seconds, clients=1)
    if "watchers" in groups:
        progress(f"measuring {system.name}, {sizes.watchers} watches")
        put_keys = [keys[number % len(keys)] for number in range(sizes.puts)]
        work = measure_watches(system.name, servers, sizes.watchers, sizes.connections, put_keys, value)
        found.watched.append(_run(work))


async def _fill(addresses: Sequence[str], keys: Sequence[bytes], value: bytes) -> None:
    """Write every key once, so that there is something to read."""
    async with connected(addresses, 1) as (client,):
        await client.put_all(keys, value)


def _measure_reads(entered: AbstractContextManager[System], sizes: Sizes) -> list[ReadTime]:
    with entered as system:
        progress(f"measuring {system.name}, reads of {sizes.listed} keys")
        return _run(measure_reads(system.name, next(iter(system.etcd_servers())), sizes.listed, sizes.key_bytes))


def _measure_held(entered: AbstractContextManager[System], what: str, sizes: Sizes, seconds: float) -> IdleCost:
    """Measure the memory and CPU time that a node needs for many watches or leases.

    This starts a fresh cluster, because memory freed by earlier benchmarks would hide the growth.
    """
    with entered as system:
        progress(f"measuring {system.name}, {sizes.held} {what} on {sizes.connections} connections")
        address, pid = next(iter(system.etcd_servers().items()))
        return _run(measure_held(system.name, address, pid, what, sizes.held, sizes.connections, seconds))


# --- targets -----------------------------------------------------------------------------


def targets_of(found: EtcdApiResults, groups: Sequence[str]) -> list[PerformanceTarget]:
    """Return the performance targets of the benchmarks named in ``groups``, with their measured values."""

    def rates(system: str, call: str) -> list[float]:
        wanted = (system, call, SOME)
        points = [(each.point, each.committed_per_s) for each in found.rates]
        return [rate for point, rate in points if (point.system, point.mode, point.outstanding) == wanted]

    def notify_ms(system: str) -> list[float]:
        return [watched.median_ms for watched in found.watched if watched.system == system]

    def read_ms(system: str, what: str) -> list[float]:
        return [read.time_ms for read in found.ranges if (read.system, read.what) == (system, what)]

    targets = []
    if "rates" in groups:
        targets += [
            ratio_target(f"{call}s at {SOME} outstanding, times etcd", rates(OURS, call), rates(ETCD, call), bound)
            for call, bound in BOUNDS.items()
        ]
    if "watchers" in groups:
        figure = "time to notify all subscribers of a put, times etcd"
        targets.append(ratio_target(figure, notify_ms(OURS), notify_ms(ETCD), NOTIFY_BOUND, is_least=False))
    if "ranges" in groups:
        targets += [
            ratio_target(f"{what}, times etcd", read_ms(OURS, what), read_ms(ETCD, what), bound, is_least=False)
            for what, bound in TIME_BOUNDS.items()
        ]
        times_ms = read_ms(OURS, ALL_PAGES), read_ms(OURS, TENTH_PAGES)
        targets.append(ratio_target("all pages, times a tenth of the store", *times_ms, GROWTH_BOUND, is_least=False))
    return targets


# --- output ------------------------------------------------------------------------------


def _show(conditions: Mapping[str, Any], found: EtcdApiResults, targets: Sequence[PerformanceTarget]) -> None:
    show_conditions(conditions)
    for headings, rows in (
        (RATE_HEADINGS, [_rate_row(measured) for measured in _by_case(found.rates)]),
        (WATCH_HEADINGS, [_watch_row(watched) for watched in found.watched]),
        (HELD_HEADINGS, [_held_row(held) for held in found.held]),
        (READ_HEADINGS, [_read_row(read) for read in sorted(found.ranges, key=lambda read: read.what)]),
    ):
        if rows:
            click.echo()
            console().print(table(headings, rows))
    show_remarks(found.rates)
    if targets:
        show_targets(targets)


def _by_case(rates: Sequence[Measurement]) -> list[Measurement]:
    """Sort measurements by workload, then by system, so that txvbcast's and etcd's rows are adjacent."""
    loads = [(call, count) for call, count, _ in LOADS]
    return sorted(rates, key=lambda each: (loads.index((each.point.mode, each.point.outstanding)), each.point.system))


def _rate_row(measured: Measurement) -> list[object]:
    of_nodes = measured.cores_used - measured.cores_of_clients
    calls_per_s = measured.committed_per_s
    return [
        *(measured.point.mode, measured.point.outstanding, measured.point.system),
        number(calls_per_s, 0),
        *latencies(measured),
        measured.failed,
        number(of_nodes * 1e6 / calls_per_s if calls_per_s else None, 0),
        number(measured.cores_of_clients, 2),
    ]


def _watch_row(watched: WatchLatencies) -> list[object]:
    times_ms = [number(time_ms, 1) for time_ms in (watched.median_ms, watched.worst_ms, watched.server_ms)]
    return [watched.system, watched.watchers, *times_ms, number(watched.cores, 2)]


def _held_row(held: IdleCost) -> list[object]:
    return [
        f"{held.count} {held.what}",
        held.system,
        number(held.more_bytes / 1e6, 1),
        number(held.more_bytes / 1e3 / held.count, 1),
        number(held.holding.cores * 100, 1),
        number(held.idle.cores * 100, 1),
    ]


def _read_row(read: ReadTime) -> list[object]:
    return [read.what, read.system, number(read.time_ms, 1)]
