"""``vbcast bench distance``: measure single requests, throughput and catch-up beside etcd, usually with ``--rtt``."""

import contextlib
import statistics
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.bench import baselines
from txvbcast.bench.absence import announce
from txvbcast.bench.clusters import Baseline, LocalNodes, local_nodes
from txvbcast.bench.conditions import NODES, with_baselines
from txvbcast.bench.options import count_option, seconds_option, several_option
from txvbcast.bench.report import number, progress, show_conditions, write_report
from txvbcast.bench.runner import OURS
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.security.cert_dir import ADMIN, CertDirectory

if TYPE_CHECKING:
    from txvbcast.bench.distance_loads import Servers

WORKLOADS = ("writes", "freeze", "missed")
#: A system's results by name. A catch-up that did not end in time is None.
Results = dict[str, float | None]


@attrs.frozen
class Target:
    """A limit on one of txvbcast's results.

    :ivar is_ratio: whether the limit applies to the result divided by etcd's.
    :ivar is_minimum: whether more is better.
    """

    title: str
    limit: float
    is_ratio: bool = True
    is_minimum: bool = False

    def is_met(self, ours: float | None, theirs: float | None) -> bool | None:
        """Return whether the result ``ours`` is within the limit, or None if that needs a result of etcd."""
        if ours is None:
            return False
        if self.is_ratio and not theirs:
            return None
        limit = self.limit * theirs if self.is_ratio and theirs else self.limit
        return ours >= limit if self.is_minimum else ours <= limit

    def __str__(self) -> str:
        return f"{'>=' if self.is_minimum else '<='} {self.limit:g}{' x' if self.is_ratio else ''}"


TARGETS = {
    "put_leader_ms": Target("put, leader, ms", 1.2),
    "put_follower_ms": Target("put, follower, ms", 1.2),
    "get_leader_ms": Target("get, leader, ms", 1.2),
    "get_follower_ms": Target("get, follower, ms", 1.2),
    "puts_per_s": Target("256 outstanding, puts/s", 1.4, is_minimum=True),
    "freeze_s": Target("freeze: current after, s", 3),
    "freeze_memory_mib": Target("freeze: extra memory, MiB", 128, is_ratio=False),
    "missed_s": Target("missed: current after, s", 2),
    "missed_memory_mib": Target("missed: extra memory, MiB", 128, is_ratio=False),
    "failed": Target("failed puts", 0, is_ratio=False),
    "elections": Target("elections", 0, is_ratio=False),
}


@attrs.frozen
class Plan:
    """The workloads to run against each system, and their sizes."""

    workloads: Sequence[str]
    rounds: int
    seconds: float
    freeze_s: float
    missed_mib: int


@click.command(short_help="Measure single requests, throughput and catch-up beside etcd.")
@several_option("--only", "workloads", click.Choice(WORKLOADS), "NAME", WORKLOADS, "The workloads to run.")
@count_option("--rounds", 5, 99, "Number of rounds of writes. The median is used.")
@seconds_option(1.0)
@click.option(
    "--freeze",
    "freeze_s",
    type=click.FloatRange(0.1, 60),
    metavar="S",
    default=10.0,
    show_default=True,
    help="Duration of the freeze, in seconds.",
)
@click.option(
    "--missed",
    "missed_mib",
    type=click.IntRange(1, 4096),
    metavar="MIB",
    default=256,
    show_default=True,
    help="Amount of data that a member misses, in MiB.",
)
@json_command
def distance(
    workloads: Sequence[str], rounds: int, seconds: float, freeze_s: float, missed_mib: int, as_json: bool
) -> int:
    """Measure three TLS-only nodes with a stock gRPC client, and then etcd if it is installed (scripts/get-tools).

    writes measures single puts and gets, and 256 outstanding puts. freeze stops a follower under 4 MB/s of writes, and
    missed restarts one that has missed many writes; both measure the time until it is current. Use --rtt and --sync for
    a realistic network and disk.

    The exit code is 1 if a target is missed.
    """
    if find_spec("grpc") is None:
        raise click.UsageError("this benchmark needs grpcio; install it with: pip install 'txvbcast[bench]'")
    plan = Plan(workloads, rounds, seconds, freeze_s, missed_mib)
    conditions = with_baselines((), seconds, rounds=rounds, freeze_s=freeze_s, missed_mib=missed_mib)
    conditions["warm_up_s"] = 0.0
    with local_nodes(tls=True, quota_bytes=baselines.ETCD_QUOTA_BYTES) as nodes:
        certs = CertDirectory(nodes.cluster.admin.parent)
        nodes.wait_until_settled()
        found = {OURS: _measure(OURS, _our_servers(nodes), certs, plan)}
        nodes.cluster.stop_nodes()  # etcd uses their certificates
        for name, program in baselines.found(("etcd",)).items():
            with baselines.running(name, program, NODES, certs) as running, _etcd_servers(running) as servers:
                conditions["peers"][name] = running.version
                found[name] = _measure(name, servers, certs, plan)
    met = {name: TARGETS[name].is_met(ours, found.get("etcd", {}).get(name)) for name, ours in found[OURS].items()}
    write_report(as_json, conditions, {"results": found, "met": met}, lambda: _show(conditions, found, met))
    return ExitCode.REFUSED if False in met.values() else ExitCode.DONE


def _measure(system: str, servers: Servers, certs: CertDirectory, plan: Plan) -> Results:
    import grpc  # grpcio is optional

    from txvbcast.bench.distance_loads import Workloads

    found: Results = {}
    with contextlib.closing(Workloads(servers, certs.files(ADMIN))) as loads:
        runs: dict[str, Callable[[], Mapping[str, float | None]]] = {
            "writes": lambda: _medians([loads.writes(plan.seconds) for _ in range(plan.rounds)]),
            "freeze": lambda: loads.freeze(plan.freeze_s),
            "missed": lambda: loads.missed(plan.missed_mib),
        }
        for name in filter(plan.workloads.__contains__, WORKLOADS):
            progress(f"measuring {system}: {name}")
            try:
                found |= runs[name]()
            except grpc.RpcError as error:
                raise CommandError("unreachable", f"a single request to {system} failed: {error.details()}") from error
        return found | {"failed": loads.failed, "elections": max(0, len(loads.terms) - 1)}


def _medians(rounds: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {name: statistics.median(results[name] for results in rounds) for name in rounds[0]}


def _our_servers(nodes: LocalNodes) -> Servers:
    from txvbcast.bench.distance_loads import Servers

    pids = nodes.etcd_servers()
    [last] = (node for node in nodes.cluster.nodes.values() if node.pid == [*pids.values()][-1])

    @contextlib.contextmanager
    def announced(freeze_s: float) -> Iterator[None]:
        change_id = announce(last, freeze_s + 1)
        yield
        last.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})

    def restart() -> int:
        last.start()
        return last.pid

    return Servers([*pids], [*pids.values()], announced, last.kill, restart)


@contextlib.contextmanager
def _etcd_servers(running: baselines.BaselineCluster) -> Iterator[Servers]:
    from txvbcast.bench.distance_loads import Servers

    pids = Baseline(running).etcd_servers()
    [last] = (server.process for server in running.servers if server.address == [*pids][-1])

    def kill() -> None:
        last.kill()
        last.wait()

    with contextlib.ExitStack() as undo:

        def restart() -> int:
            process = undo.enter_context(subprocess.Popen(last.args, stderr=subprocess.DEVNULL))
            undo.callback(process.kill)
            return process.pid

        yield Servers([*pids], [*pids.values()], contextlib.nullcontext, kill, restart)


def _show(conditions: Mapping[str, Any], found: Mapping[str, Results], met: Mapping[str, bool | None]) -> None:
    show_conditions(conditions)
    rows = []
    for name, ours in found[OURS].items():
        target, theirs = TARGETS[name], found.get("etcd", {}).get(name)
        places = 2 if name.endswith(("_ms", "freeze_s", "missed_s")) else 0
        ratio = ours / theirs if target.is_ratio and ours and theirs else None
        verdict = {True: "met", False: "missed", None: ""}[met[name]]
        values = [number(ours, places) or "never", number(theirs, places), number(ratio, 2)]
        rows.append([target.title, *values, str(target), verdict])
    click.echo()
    console().print(table(("result", f">{OURS}", ">etcd", ">ratio", "target", ""), rows))
