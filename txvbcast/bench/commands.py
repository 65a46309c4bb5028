"""``vbcast bench commands``: compare the CPU time of ``vbcast`` and its node with that of etcdctl and etcd."""

import os
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any, Final

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.api.etcd.proto.messages import LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RequestOp, TxnRequest
from txvbcast.bench import baselines, host_info, tools
from txvbcast.bench.clusters import local_nodes
from txvbcast.bench.options import count_option, several_option
from txvbcast.bench.report import number, progress, write_report
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.runtime.children import PYTHON
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.wire.kv_operations import OPERATIONS_MAX

PREFIX: Final = "/app/"
VALUE: Final = "v" * 100
KEYS_PER_LEASE: Final = 5
TIMEOUT_S: Final = 120
#: The numbers of outstanding calls with which etcd is filled, and with which leases are granted.
FILLING_CALLS, GRANTING_CALLS = 8, 128

#: The highest CPU time of each row, as a multiple of etcd's and etcdctl's.
BOUNDS: Final = {"--help": 6.0, "kv import": 8.0, "kv list": 2.5, "kv get --prefix": 2.0, "listing leases": 2.0}
#: The rows whose highest CPU time is a multiple of that of ``vbcast kv get``.
SHORT_BOUNDS: Final = {"members list": 2.0, "backup": 2.0, "kv lock": 2.0}

_VBCAST: Final = (*PYTHON, "-c", "from txvbcast.cli.main import main; raise SystemExit(main())")

Work = Callable[[], object]


@attrs.frozen
class CommandCost:
    """The CPU time of one row in each round, in its command and its server together.

    :ivar size: the number of keys or leases, or 0 for a short command.
    """

    what: str
    size: int
    ours_s: tuple[float, ...]
    etcd_s: tuple[float, ...]


@attrs.frozen
class Server:
    """A cluster of one member, with a gRPC channel to it and the command line that uses it."""

    pid: int
    channel: Any
    program: Sequence[str]
    environment: Mapping[str, str]

    def run(self, *words: str) -> None:
        """Run the command line, and discard its output."""
        done = subprocess.run(
            [*self.program, *words], env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        )
        if done.returncode:
            raise CommandError("unreachable", f"'{' '.join(words)}' failed: {done.stderr.strip()}")

    def call(self, method: str, requests: Iterable[Any], outstanding: int = 1) -> None:
        """Make calls of etcd's API, and discard their responses."""
        send, remaining = self.channel.unary_unary(f"/etcdserverpb.{method}").future, iter(requests)
        while calls := [send(each.SerializeToString(), TIMEOUT_S) for each in islice(remaining, outstanding)]:
            for each in calls:
                if (error := each.exception()) is not None:
                    raise CommandError("unreachable", f"{method} failed: {error.details()}")

    def cost_s(self, work: Work) -> float:
        """Return the CPU time that the server and this process's commands use during ``work``."""
        before_s = self._cpu_s()
        work()
        return self._cpu_s() - before_s

    def _cpu_s(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        # This is what clock_getcpuclockid(3) returns on Linux. The figures in /proc have a resolution of only 10 ms.
        return children.ru_utime + children.ru_stime + time.clock_gettime(~self.pid << 3 | 2)


@click.command(short_help="Compare the CPU time of commands with etcdctl's.")
@several_option(
    "--keys",
    "sizes",
    click.IntRange(KEYS_PER_LEASE, 500_000),
    "N",
    (50_000, 200_000),
    f"Number of keys to import and list. There is one lease per {KEYS_PER_LEASE} keys.",
)
@count_option("--rounds", 5, 99, "Number of rounds. The median is used.")
@json_command
def commands(sizes: Sequence[int], rounds: int, as_json: bool) -> int:
    """Run commands alternately on one node and on one etcd, with TLS, and compare their CPU time.

    Each figure includes the server's time and the command's start. etcdctl has no import, so etcd gets the same keys in
    transactions of 128. For those, and for the list of leases, only the server's time counts.

    The exit code is 1 if a target is missed.
    """
    etcd, etcdctl = tools.find("etcd"), tools.find("etcdctl")
    if etcd is None or etcdctl is None:
        raise click.UsageError("this benchmark needs etcd and etcdctl; download them with: scripts/get-tools etcd")
    if find_spec("grpc") is None:
        raise click.UsageError("this benchmark needs grpcio; install it with: pip install 'txvbcast[bench]'")
    conditions = {**host_info.describe(), "nodes": 1, "rounds": rounds}
    found: list[CommandCost] = []
    for size in sizes:
        with _servers(etcd, etcdctl) as (ours, theirs), tempfile.TemporaryDirectory(prefix="vbcast-bench-") as folder:
            measure = partial(_measure, ours, theirs, rounds)
            if not found:
                found += [measure(*row) for row in _short_rows(ours, theirs, Path(folder))]
            found += [measure(*row) for row in _long_rows(ours, theirs, Path(folder), size)]
    targets = targets_of(found)
    documents = {"targets": [each.to_json() for each in targets], "costs": [attrs.asdict(each) for each in found]}
    write_report(as_json, conditions, documents, lambda: _show(found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


@contextmanager
def _servers(etcd: str, etcdctl: str) -> Iterator[tuple[Server, Server]]:
    from txvbcast.bench.grpc_load import open_channel  # grpcio is optional

    ignored = ("VBCAST_", "ETCDCTL_", "PYTHONDONTWRITEBYTECODE")  # an installed program has its bytecode
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
    with local_nodes(1, tls=True) as nodes:
        certs = CertDirectory(nodes.cluster.admin.parent)
        files = certs.files(ADMIN)
        connect = partial(open_channel, files=files, more=[("grpc.max_receive_message_length", -1)])
        ((address, pid),) = nodes.etcd_servers().items()
        with baselines.running("etcd", etcd, 1, certs) as running:
            (server,) = running.servers
            environment = inherited | {
                "VBCAST_NODE": nodes.cluster[1].api.url,
                "VBCAST_CERT": str(files.certificate),
                "ETCDCTL_ENDPOINTS": f"https://{server.address}",
                "ETCDCTL_CACERT": str(files.ca),
                "ETCDCTL_CERT": str(files.certificate),
                "ETCDCTL_KEY": str(files.key),
                "ETCDCTL_COMMAND_TIMEOUT": f"{TIMEOUT_S}s",
            }
            with connect([address]) as ours, connect([server.address]) as theirs:
                yield (
                    Server(pid, ours, _VBCAST, environment),
                    Server(server.process.pid, theirs, [etcdctl], environment),
                )


def _short_rows(ours: Server, theirs: Server, folder: Path) -> Iterator[tuple[str, int, Work, Work]]:
    """Yield the name, the size and both systems' work for each command on a nearly empty store."""
    ours.run("kv", "put", "key", VALUE)
    theirs.run("put", "key", VALUE)
    for what, own, other in (
        ("--help", (), ("--help",)),
        ("kv get", ("key",), ("get", "key")),
        ("members list", (), ("member", "list")),
        ("backup", (str(folder / "backup"),), ("snapshot", "save", str(folder / "snapshot"))),
        ("kv lock", ("lock", "--", "true"), ("lock", "lock", "true")),
    ):
        work = partial(ours.run, *what.split(), *own)
        work()  # compiles the command's modules
        yield what, 0, work, partial(theirs.run, *other)


def _long_rows(ours: Server, theirs: Server, folder: Path, size: int) -> Iterator[tuple[str, int, Work, Work]]:
    """Do the same as :func:`_short_rows` for ``size`` keys. Each row must be measured before the next is taken."""
    keys, timeout, file = [f"{PREFIX}{each:07}" for each in range(size)], f"--timeout={TIMEOUT_S}s", folder / "keys"
    file.write_text("".join(f'{{"key": "{key}", "value": "{VALUE}", "version": 1}}\n' for key in keys))
    puts = [RequestOp(request_put=PutRequest(key=key.encode(), value=VALUE.encode())) for key in keys]
    batches = [TxnRequest(success=puts[at : at + OPERATIONS_MAX]) for at in range(0, size, OPERATIONS_MAX)]
    fill = partial(theirs.call, "KV/Txn", batches, FILLING_CALLS)
    yield "kv import", size, partial(ours.run, "kv", "import", timeout, str(file)), fill
    get = partial(theirs.run, "get", "--prefix", PREFIX)
    for what in ("kv list", "kv get --prefix"):
        yield what, size, partial(ours.run, *what.split(), timeout, PREFIX), get
    grants = [LeaseGrantRequest(ID=1 + each, TTL=3600) for each in range(size // KEYS_PER_LEASE)]
    for server in (ours, theirs):
        server.call("Lease/LeaseGrant", grants, GRANTING_CALLS)
    own, other = (partial(server.call, "Lease/LeaseLeases", [LeaseLeasesRequest()]) for server in (ours, theirs))
    yield "listing leases", len(grants), own, other


def _measure(ours: Server, theirs: Server, rounds: int, what: str, size: int, own: Work, other: Work) -> CommandCost:
    progress(_name(what, size))
    ours_s, etcd_s = zip(*((ours.cost_s(own), theirs.cost_s(other)) for _ in range(rounds)), strict=True)
    return CommandCost(what, size, ours_s, etcd_s)


def targets_of(found: Sequence[CommandCost]) -> list[PerformanceTarget]:
    """Return the targets of the commands, with their measured values."""
    (get_s,) = (cost.ours_s for cost in found if cost.what == "kv get")
    targets = []
    for cost in found:
        name = _name(cost.what, cost.size)
        if bound := BOUNDS.get(cost.what):
            targets.append(ratio_target(f"{name}, times etcd", cost.ours_s, cost.etcd_s, bound, is_least=False))
        elif bound := SHORT_BOUNDS.get(cost.what):
            targets.append(ratio_target(f"{name}, times kv get", cost.ours_s, get_s, bound, is_least=False))
    return targets


def _name(what: str, size: int) -> str:
    return f"{what} ({size:,})" if size else what


def _show(found: Sequence[CommandCost], targets: Sequence[PerformanceTarget]) -> None:
    rows = [
        [
            _name(cost.what, cost.size),
            *(number(1000 * statistics.median(each), 0) for each in (cost.ours_s, cost.etcd_s)),
        ]
        for cost in found
    ]
    console().print(table(("CPU time", ">txvbcast ms", ">etcd ms"), rows))
    show_targets(targets)
