"""``vbcast bench kubernetes``: compare Kubernetes' API server on txvbcast and on etcd."""

import contextlib
import itertools
import secrets
import shutil
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import baselines, tools
from txvbcast.bench.apiserver import NAMESPACE, ApiServer, KubeConnection, running_apiserver
from txvbcast.bench.clusters import Baseline, local_nodes
from txvbcast.bench.conditions import NODES, with_baselines
from txvbcast.bench.options import count_option, payload_option, seconds_option
from txvbcast.bench.report import number, progress, show_conditions, write_report
from txvbcast.bench.runner import OURS
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.security.cert_dir import CertDirectory

ETCD = "etcd"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"
MANY_CLIENTS = 16
#: Targets relative to etcd: the minimum rate of creates, and the maximum time of a get.
CREATE_BOUND, GET_BOUND = 1.0, 1.5
HEADINGS = ("system", ">creates/s, 1 client", f">creates/s, {MANY_CLIENTS} clients", ">get, ms")


@attrs.frozen
class Round:
    """One round of measurements on one system.

    :ivar alone_per_s: the objects that one client created per second.
    :ivar many_per_s: the objects that :data:`MANY_CLIENTS` clients created per second.
    :ivar get_ms: the median time to read one object from the store.
    """

    system: str
    alone_per_s: float
    many_per_s: float
    get_ms: float


@click.command(short_help="Compare Kubernetes' API server on txvbcast and on etcd.")
@count_option("--rounds", 7, 99, "Number of rounds. The median ratio is used.")
@payload_option(2048)
@seconds_option(1.0)
@json_command
def kubernetes(rounds: int, payload_bytes: int, seconds: float, as_json: bool) -> int:
    """Create and read ConfigMaps through kube-apiserver, on three txvbcast nodes and on three etcd members.

    Both use TLS with client certificates, and are measured alternately. Reads bypass the API server's cache. The
    programs come from scripts/get-tools.

    The exit code is 1 if a target is missed.
    """
    apiserver = tools.find("kube-apiserver") or shutil.which("kube-apiserver")
    etcd = baselines.found((ETCD,)).get(ETCD)
    if apiserver is None or etcd is None:
        raise click.UsageError("this benchmark needs kube-apiserver and etcd; download them with scripts/get-tools")
    conditions = {**with_baselines((), seconds), "rounds": rounds, "payload_bytes": payload_bytes}
    found: list[Round] = []
    with contextlib.ExitStack() as undo:
        progress("starting both clusters and their API servers")
        nodes = undo.enter_context(local_nodes(tls=True))
        certs = CertDirectory(nodes.cluster.admin.parent)
        baseline = Baseline(undo.enter_context(baselines.running(ETCD, etcd, NODES, certs)))
        conditions["peers"][ETCD] = baseline.version
        nodes.wait_until_settled()
        servers = [
            (system.name, undo.enter_context(running_apiserver(apiserver, tuple(system.etcd_servers()), certs)))
            for system in (nodes, baseline)
        ]
        for name, server in servers:
            _measure(name, server, payload_bytes, conditions["warm_up_s"] / 3)
        for each in range(1, rounds + 1):
            progress(f"round {each} of {rounds}")
            servers.reverse()
            found += [_measure(name, server, payload_bytes, seconds) for name, server in servers]
    targets = targets_of(found)
    documents = {"targets": [each.to_json() for each in targets], "rounds": [attrs.asdict(each) for each in found]}
    write_report(as_json, conditions, documents, lambda: _show(conditions, found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


def _measure(system: str, server: ApiServer, payload_bytes: int, seconds: float) -> Round:
    prefix, numbers, data = secrets.token_hex(4), itertools.count(), {"value": "v" * payload_bytes}

    def create(connection: KubeConnection) -> None:
        connection.call("POST", CONFIG_MAPS, {"metadata": {"name": f"{prefix}-{next(numbers)}"}, "data": data})

    def get(connection: KubeConnection) -> None:
        connection.call("GET", f"{CONFIG_MAPS}/{prefix}-0")

    alone_per_s, many_per_s = (
        sum(len(times_s) / sum(times_s) for times_s in _run(server, create, clients, seconds))
        for clients in (1, MANY_CLIENTS)
    )
    [times_s] = _run(server, get, 1, seconds)
    return Round(system, alone_per_s, many_per_s, statistics.median(times_s) * 1000)


def _run(
    server: ApiServer, request: Callable[[KubeConnection], None], clients: int, seconds: float
) -> list[list[float]]:
    """Repeat a request for ``seconds`` on each of several connections. Return the durations by connection."""

    def repeat(connection: KubeConnection) -> list[float]:
        times_s = [time.perf_counter()]
        while times_s[-1] < times_s[0] + seconds:
            request(connection)
            times_s.append(time.perf_counter())
        return [after_s - before_s for before_s, after_s in itertools.pairwise(times_s)]

    with contextlib.ExitStack() as undo:
        connections = [undo.enter_context(server.connect()) for _ in range(clients)]
        for connection in connections:
            connection.call("GET", "/version")  # the handshake is not measured
        return list(undo.enter_context(ThreadPoolExecutor(clients)).map(repeat, connections))


def _series(found: Sequence[Round], system: str, field: str) -> list[float]:
    return [getattr(each, field) for each in found if each.system == system]


def targets_of(found: Sequence[Round]) -> list[PerformanceTarget]:
    """Return the Kubernetes performance targets, with their measured values."""
    return [
        ratio_target(figure, _series(found, OURS, field), _series(found, ETCD, field), bound, is_least=is_least)
        for figure, field, bound, is_least in (
            ("creates by 1 client, times etcd", "alone_per_s", CREATE_BOUND, True),
            (f"creates by {MANY_CLIENTS} clients, times etcd", "many_per_s", CREATE_BOUND, True),
            ("time of an uncached get, times etcd", "get_ms", GET_BOUND, False),
        )
    ]


def _show(conditions: Mapping[str, Any], found: Sequence[Round], targets: Sequence[PerformanceTarget]) -> None:
    show_conditions(conditions)
    click.echo()
    columns = (("alone_per_s", 0), ("many_per_s", 0), ("get_ms", 2))
    rows = [
        [system, *(number(statistics.median(_series(found, system, field)), places) for field, places in columns)]
        for system in (OURS, ETCD)
    ]
    console().print(table(HEADINGS, rows))
    show_targets(targets)
