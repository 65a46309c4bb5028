"""``vbcast bench freeze``: measure a freeze of the leader as a stock gRPC client sees it, beside etcd."""

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from importlib.util import find_spec
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import baselines, emulation, pause_table, runner
from txvbcast.bench.absence import announce
from txvbcast.bench.clusters import Baseline, LocalNodes, local_nodes
from txvbcast.bench.command import ARGUMENTS
from txvbcast.bench.conditions import NODES, with_baselines
from txvbcast.bench.options import several_option
from txvbcast.bench.report import number, progress, show_conditions, write_report
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.runtime.text import printable
from txvbcast.security.cert_dir import ADMIN, CertDirectory

#: Seconds of load after the leader resumes.
AFTER_S = 2.0
#: A request that takes longer counts as slow.
SLOW_S = 1.0
HEADINGS = ("system", "before the freeze", ">requests", ">failed", f">over {SLOW_S:g} s", ">slowest, ms")


@attrs.frozen
class Freeze:
    """A client's view of one freeze of the leader.

    :ivar preparation: what was done before the freeze.
    :ivar example: the error of the first failed request, or an empty string.
    """

    system: str
    preparation: str
    requests: int
    failed: int
    slow: int
    slowest_ms: float
    example: str


@click.command(short_help="Measure a freeze as a stock gRPC client sees it, beside etcd.")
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
    "--rate",
    "rate_per_s",
    type=click.FloatRange(1, 1000),
    metavar="N",
    default=100.0,
    show_default=True,
    help="Requests per second.",
)
@click.option("--table", "as_table", is_flag=True, help="Compare pauses that lose packets, slow disks and slow CPUs.")
@several_option(
    "--only",
    "only",
    click.Choice(tuple(pause_table.SITUATIONS)),
    "NAME",
    None,
    f"With --table, measure only these situations: {', '.join(pause_table.SITUATIONS)}.",
)
@json_command
def freeze(freeze_s: float, rate_per_s: float, as_table: bool, only: Sequence[str] | None, as_json: bool) -> int:
    """Freeze the leader of three nodes, and count the requests of a stock gRPC client that fail.

    The client is grpcio. It knows all endpoints, uses TLS, and sends puts at a fixed rate with a deadline of 5 s.
    txvbcast is frozen with and without an announcement. etcd is frozen with and without moving its leader away first,
    if it is installed (scripts/get-tools).

    The exit code is 1 if a request fails in the announced freeze.

    With --table, each member has its own client, and the leader, a follower or all nodes are paused in a private
    network that loses their packets. The leader or all nodes also get a slow disk or a throttled CPU. This takes about
    17 minutes. The exit code is then 1 if the clients of healthy members, or of a cluster that is slow as a whole, fail
    more requests or lose more leases than on etcd, or more with an announcement than without.
    """
    if find_spec("grpc") is None:
        raise click.UsageError("this benchmark needs grpcio; install it with: pip install 'txvbcast[bench]'")
    if as_table:
        emulation.enter_own_network("--table", click.get_current_context().meta[ARGUMENTS])
        return pause_table.report(pause_table.selected(only), freeze_s, rate_per_s, as_json)
    if only:
        raise click.UsageError("--only needs --table")
    conditions = with_baselines((), freeze_s + AFTER_S, freeze_s=freeze_s, rate_per_s=rate_per_s)
    with local_nodes(tls=True) as nodes:
        certs = CertDirectory(nodes.cluster.admin.parent)
        nodes.wait_until_settled()
        announced = partial(_announced, nodes, freeze_s)
        found = [_measure(nodes, certs, "announced", announced, freeze_s, rate_per_s)]
        nodes.wait_until_settled()
        found.append(_measure(nodes, certs, "nothing", nullcontext, freeze_s, rate_per_s))
        nodes.cluster.stop_nodes()  # etcd uses their certificates
        for name, program in baselines.found(("etcd",)).items():
            with baselines.running(name, program, NODES, certs) as running:
                conditions["peers"][name] = running.version
                etcd = Baseline(running)
                found.append(_measure(etcd, certs, "leader moved", lambda _: _moved(running), freeze_s, rate_per_s))
                found.append(_measure(etcd, certs, "nothing", nullcontext, freeze_s, rate_per_s))
    documents = {"freezes": [attrs.asdict(each) for each in found]}
    write_report(as_json, conditions, documents, lambda: _show(conditions, found))
    return ExitCode.REFUSED if found[0].failed else ExitCode.DONE


def _measure(
    system: LocalNodes | Baseline,
    certs: CertDirectory,
    preparation: str,
    prepared: Callable[[int], AbstractContextManager[object]],
    freeze_s: float,
    rate_per_s: float,
) -> Freeze:
    """Freeze the current leader under load, inside the context manager that ``prepared`` returns for its PID."""
    from txvbcast.bench.grpc_load import GrpcLoad, open_channel  # grpcio is optional

    progress(f"freezing the leader of {system.name}; before that: {preparation}")
    with open_channel(tuple(system.etcd_servers()), certs.files(ADMIN)) as channel:
        with GrpcLoad(channel, rate_per_s):  # opens the connections
            time.sleep(runner.WARM_UP_S)
        leader = next(iter(system.etcd_servers().values()))  # a handback may have moved it during the warm-up
        with GrpcLoad(channel, rate_per_s) as load:
            with prepared(leader):
                os.kill(leader, signal.SIGSTOP)
                try:
                    time.sleep(freeze_s)
                finally:
                    os.kill(leader, signal.SIGCONT)
            time.sleep(AFTER_S)
    errors = [each.error for each in load.outcomes if each.error]
    times_s = [each.took_s for each in load.outcomes]
    slow = sum(took_s > SLOW_S for took_s in times_s)
    return Freeze(system.name, preparation, load.sent, len(errors), slow, max(times_s) * 1000, next(iter(errors), ""))


@contextmanager
def _announced(nodes: LocalNodes, freeze_s: float, pid: int) -> Iterator[None]:
    [master] = (node for node in nodes.cluster.nodes.values() if node.pid == pid)
    change_id = announce(master, freeze_s)
    yield
    master.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})


@contextmanager
def _moved(etcd: baselines.BaselineCluster) -> Iterator[None]:
    baselines.move_etcd_leader(etcd)
    yield


def _show(conditions: Mapping[str, Any], found: Sequence[Freeze]) -> None:
    show_conditions(conditions)
    click.echo(f"\nthe leader is frozen for {conditions['freeze_s']:g} s while a stock gRPC client sends puts")
    rows = [
        [each.system, each.preparation, each.requests, each.failed, each.slow, number(each.slowest_ms, 0)]
        for each in found
    ]
    console().print(table(HEADINGS, rows))
    for each in found:
        if each.example:
            click.echo(printable(f"{each.system}, {each.preparation}: first error: {each.example}"))
