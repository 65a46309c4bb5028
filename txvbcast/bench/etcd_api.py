"""``vbcast bench programs``: what programs that are written for etcd get from a cluster of ours, beside one of etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeVar

import attrs
import click

from txvbcast.api.etcd.proto.messages import RequestOp, TxnRequest
from txvbcast.bench import baselines
from txvbcast.bench.clusters import Baseline, LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import ALONE, NODES, PAYLOAD_BYTES, SOME, beside_peers
from txvbcast.bench.etcd_client import connected
from txvbcast.bench.idle_cost import KINDS, IdleCost, measure_held
from txvbcast.bench.load import LoadFailed
from txvbcast.bench.load_etcd import PUT, READ, SERIALIZABLE_READ, TRANSACTION, keys_of, put
from txvbcast.bench.options import payload_option, seconds_option, several_option
from txvbcast.bench.report import latencies, number, progress, show_conditions, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.bench.watchers import WatchLatencies, measure_watchers
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

ETCD = "etcd"
#: What is measured: a call, how many are under way, and which nodes get them.
LOADS = (
    (PUT, ALONE, "master"),
    (PUT, SOME, "all"),
    (TRANSACTION, SOME, "all"),
    (READ, SOME, "all"),
    (SERIALIZABLE_READ, SOME, "all"),
)
#: How many times as many as etcd, at least, by the call, with 64 under way.
BOUNDS = {PUT: 1.0, READ: 0.5, SERIALIZABLE_READ: 0.5}
#: How many times etcd's time it may take until all watchers have heard.
WATCHERS_BOUND = 2.0
GROUPS = ("rates", "watchers", "held")
#: How much one transaction may write that fills a cluster: no server takes much more than 1 MiB.
FILLING_BYTES, FILLING_KEYS = 500_000, 100
#: What all keys and values may take together: the load has them ready.
READY_BYTES_MAX = 1 << 30
RATE_HEADINGS = (
    *("call", ">under way", "system", ">calls/s", ">p50 ms", ">p99 ms", ">max ms", ">failed"),
    *(">us of all nodes a call", ">cores of the client"),
)
HEARD_HEADINGS = ("system", ">watchers", ">median ms", ">worst ms", ">ms of all nodes a put", ">cores of the client")
HELD_HEADINGS = ("one node holds", "system", ">MB more", ">KB each", ">% of a core", ">% when idle")

System = LocalNodes | Baseline
Result = TypeVar("Result")


@attrs.frozen
class Sizes:
    """What is written, watched and held.

    :ivar key_bytes: how long names of keys are, at least.
    :ivar puts: of which watchers hear.
    :ivar held: watches, and leases, that one node holds.
    :ivar connections: that watchers and holders of leases share.
    """

    keys: int
    key_bytes: int
    payload_bytes: int
    watchers: int
    puts: int
    held: int
    connections: int


@attrs.define
class EtcdApiResults:
    """Everything that was measured."""

    rates: list[Measurement] = attrs.field(factory=list)
    heard: list[WatchLatencies] = attrs.field(factory=list)
    held: list[IdleCost] = attrs.field(factory=list)

    def to_json(self) -> dict[str, Any]:
        """Ready for JSON."""
        return {
            "rates": [measured.to_json() for measured in self.rates],
            "watchers": [attrs.asdict(heard) for heard in self.heard],
            "held": [attrs.asdict(held) for held in self.held],
        }


def _count_option(flag: str, default: int, most: int, help: str) -> Callable[[Any], Any]:
    kind = click.IntRange(1, most)
    return click.option(flag, type=kind, metavar="N", default=default, show_default=True, help=help)


@click.command(short_help="Measure what programs that are written for etcd get.")
@several_option("--only", "groups", click.Choice(GROUPS), "GROUP", GROUPS, "Which figures to measure.")
@_count_option("--rounds", 3, 99, "How often rates and watchers are measured; the median of the ratios counts.")
@_count_option("--keys", 10_000, 1_000_000, "How many keys are written and read.")
@_count_option("--key-bytes", 32, 120, "The length of a key.")
@payload_option(PAYLOAD_BYTES)
@_count_option("--watchers", 1000, 100_000, "Watchers of the prefix of all keys.")
@_count_option("--puts", 100, 100_000, "Puts of which they hear, one after the other.")
@_count_option("--held", 10_000, 1_000_000, "Watches, and leases, that one node holds.")
@_count_option("--connections", 50, 1000, "Connections that watchers, and holders of leases, share.")
@seconds_option(3.0)
@json_command
def programs(groups: tuple[str, ...], rounds: int, seconds: float, as_json: bool, **sizes: int) -> int:
    """Put the same load on three nodes and on three of etcd, in etcd's own protocol over gRPC.

    rates: puts, transactions that compare and put, linearizable and serializable reads. watchers: the time from a put
    until every watcher has heard of it. held: what a node takes for many watches, leases that are kept alive, and
    leases that are not, above an idle one.

    The exit code is 1 if a bound is missed. Without etcd (Debian's package etcd-server) there are no ratios.
    """
    wanted = Sizes(**sizes)
    if wanted.keys * (wanted.key_bytes + wanted.payload_bytes) > READY_BYTES_MAX:
        raise click.BadParameter(f"keys and values are more than {READY_BYTES_MAX >> 20} MiB", param_hint="--keys")
    conditions = {**beside_peers((), seconds), "rounds": rounds, **attrs.asdict(wanted)}
    found = EtcdApiResults()
    for each in range(1, rounds + 1) if {"rates", "watchers"} & {*groups} else ():
        progress(f"round {each} of {rounds}")
        for entered in _systems(conditions["peers"]):
            with entered as system:
                _measure(found, system, groups, wanted, seconds)
    if "held" in groups:
        found.held = [_measure_held(entered, what, wanted, seconds) for what in KINDS for entered in _systems({})]
    targets = targets_of(found, groups)
    documents = {"targets": [target.to_json() for target in targets], **found.to_json()}
    write_report(as_json, conditions, documents, lambda: _show(conditions, found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


# --- measuring ---------------------------------------------------------------------------


def _systems(versions: dict[str, str]) -> Iterator[AbstractContextManager[System]]:
    """One after the other, so that none lacks what another takes; the versions of peers are put in."""
    yield local_nodes()
    for name, program in baselines.found((ETCD,)).items():
        yield _peer(name, program, versions)


@contextmanager
def _peer(name: str, program: str, versions: dict[str, str]) -> Iterator[Baseline]:
    with baselines.running(name, program, NODES) as running:
        versions[name] = running.version
        yield Baseline(running)


def _run(work: Coroutine[Any, Any, Result]) -> Result:
    """Do what needs an event loop.

    :raises CommandError: it could not be done.
    """
    try:
        return asyncio.run(work)
    except LoadFailed as error:
        raise CommandError("unreachable", f"the client: {error}") from error


def _measure(found: EtcdApiResults, system: System, groups: Sequence[str], sizes: Sizes, seconds: float) -> None:
    """One round of a system."""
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
        progress(f"measuring {system.name}, {sizes.watchers} watchers")
        put_keys = [keys[number % len(keys)] for number in range(sizes.puts)]
        work = measure_watchers(system.name, servers, sizes.watchers, sizes.connections, put_keys, value)
        found.heard.append(_run(work))


async def _fill(addresses: Sequence[str], keys: Sequence[bytes], value: bytes) -> None:
    """Write every key once, so that there is something to read."""
    together = max(1, min(FILLING_KEYS, FILLING_BYTES // (len(keys[0]) + len(value))))
    async with connected(addresses, 1) as (client,):
        for start in range(0, len(keys), together):
            writes = [RequestOp(request_put=put(key, value)) for key in keys[start : start + together]]
            await client.call("/etcdserverpb.KV/Txn", TxnRequest(success=writes))


def _measure_held(entered: AbstractContextManager[System], what: str, sizes: Sizes, seconds: float) -> IdleCost:
    """What one node takes for it, in a cluster of its own: memory that was used before would be used again."""
    with entered as system:
        progress(f"measuring {system.name}, {sizes.held} {what}")
        address, pid = next(iter(system.etcd_servers().items()))
        return _run(measure_held(system.name, address, pid, what, sizes.held, sizes.connections, seconds))


# --- what has to hold --------------------------------------------------------------------


def targets_of(found: EtcdApiResults, groups: Sequence[str]) -> list[PerformanceTarget]:
    """The targets of these groups."""

    def rates(system: str, call: str) -> list[float]:
        wanted = (system, call, SOME)
        points = [(each.point, each.committed_per_s) for each in found.rates]
        return [rate for point, rate in points if (point.system, point.mode, point.outstanding) == wanted]

    def heard_ms(system: str) -> list[float]:
        return [heard.median_ms for heard in found.heard if heard.system == system]

    targets = []
    if "rates" in groups:
        targets += [
            ratio_target(f"{call}s at {SOME} under way, times etcd", rates(OURS, call), rates(ETCD, call), bound)
            for call, bound in BOUNDS.items()
        ]
    if "watchers" in groups:
        figure = "from a put until all watchers have heard, times etcd"
        targets.append(ratio_target(figure, heard_ms(OURS), heard_ms(ETCD), WATCHERS_BOUND, is_least=False))
    return targets


# --- for people --------------------------------------------------------------------------


def _show(conditions: Mapping[str, Any], found: EtcdApiResults, targets: Sequence[PerformanceTarget]) -> None:
    show_conditions(conditions)
    for headings, rows in (
        (RATE_HEADINGS, [_rate_row(measured) for measured in _by_case(found.rates)]),
        (HEARD_HEADINGS, [_heard_row(heard) for heard in found.heard]),
        (HELD_HEADINGS, [_held_row(held) for held in found.held]),
    ):
        if rows:
            click.echo()
            console().print(table(headings, rows))
    show_remarks(found.rates)
    if targets:
        show_targets(targets)


def _by_case(rates: Sequence[Measurement]) -> list[Measurement]:
    """Those of one load below each other, and among them those of one system."""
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


def _heard_row(heard: WatchLatencies) -> list[object]:
    times_ms = [number(time_ms, 1) for time_ms in (heard.median_ms, heard.worst_ms, heard.server_ms)]
    return [heard.system, heard.watchers, *times_ms, number(heard.cores, 2)]


def _held_row(held: IdleCost) -> list[object]:
    return [
        f"{held.count} {held.what}",
        held.system,
        number(held.more_bytes / 1e6, 1),
        number(held.more_bytes / 1e3 / held.count, 1),
        number(held.holding.cores * 100, 1),
        number(held.idle.cores * 100, 1),
    ]
