"""Compare txvbcast.sql on MariaDB with MariaDB Galera: transfers per second, and the gap while a member is frozen."""

import json
import math
import random
import shutil
import statistics
import sys
import threading
import time
from abc import ABC, abstractmethod
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, cycle, islice, pairwise
from pathlib import Path
from unittest import SkipTest

import pymysql
from pymysql.constants import ER

from examples.postgres_bank.sandbox.script import workspace
from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until
from tests.sql import transfers
from tests.sql.galera import temporary_galera
from tests.sql.servers import Database, temporary_server
from tests.sql.transfers import ACCOUNTS, BLIND, READING, SCHEMA, VETOING, transfer
from tests.sql_seats.bench import print_headings, print_row
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench.absence import announce
from txvbcast.client import blocking
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.errors import FailedInCommit, SubmissionError, Vetoed
from txvbcast.sql import Veto, read_result

#: Submits a transfer, given its variant, its number and its two accounts. Returns whether it was committed or vetoed.
Submitter = Callable[[int, int, int, int], bool]

#: The numbers of submitters and of accounts, and the variant.
LOADS = (
    *((submitters, ACCOUNTS, BLIND) for submitters in (1, 16, 64)),
    *((submitters, 10, BLIND) for submitters in (16, 64)),
    *((64, ACCOUNTS, variant) for variant in (READING, VETOING)),
)
VARIANTS = {BLIND: "", READING: ", reading first", VETOING: ", reading first, 5 % vetoed"}
#: The members, by index. The first is the one that is frozen.
ALL = 0, 1, 2
FREEZE_SUBMITTERS = 4
WARM_UP_S = 0.5
#: Galera suspects a member after 5 s by default. The other periods must shrink with that timeout.
SHORT_TIMEOUTS = (
    "evs.suspect_timeout=PT1S",
    "evs.inactive_timeout=PT3S",
    "evs.install_timeout=PT1.5S",
    "evs.keepalive_period=PT0.2S",
    "evs.join_retrans_period=PT0.2S",
    "evs.inactive_check_period=PT0.1S",
)

_numbers = count()


@dataclass
class Run:
    """The times of a load's successes, its number of failures, and the window in which it is measured."""

    successes: list[float] = field(default_factory=list)
    failures: int = 0
    began_s: float = 0.0
    ended_s: float = 0.0

    @property
    def rate(self) -> float:
        return sum(self.began_s <= at_s < self.ended_s for at_s in self.successes) / (self.ended_s - self.began_s)

    @property
    def longest_gap_s(self) -> float:
        """The longest time without a success of any submitter. A gap that overlaps the window counts in full."""
        gaps = pairwise(sorted(self.successes))
        return max(end_s - begin_s for begin_s, end_s in gaps if end_s > self.began_s and begin_s < self.ended_s)


class System(ABC):
    """A cluster of three members, each with a MariaDB server."""

    def __init__(self, databases: Sequence[Database]) -> None:
        self.databases = databases
        self.servers = [database.server for database in databases]

    @abstractmethod
    def connect(self, stack: ExitStack, member: int) -> Submitter:
        """Open a client's connection to a member, for as long as ``stack`` lasts."""

    @abstractmethod
    def is_whole(self) -> bool:
        """Return whether all members take part in commits."""

    @abstractmethod
    def settle(self) -> None:
        """Wait until the idle cluster is whole, and all members have applied everything."""

    def clients(self, stack: ExitStack, members: Sequence[int], submitters: int) -> list[Submitter]:
        """Spread submitters over these members, and warm them up, since a new client opens further connections."""
        self.settle()
        clients = [self.connect(stack, member) for member in islice(cycle(members), submitters)]
        measure_rate(self, clients, ACCOUNTS, WARM_UP_S)
        return clients

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the first member for the duration of the block."""
        self.servers[0].freeze()
        try:
            yield
        finally:
            self.servers[0].thaw()


class Txvbcast(System):
    def __init__(self, databases: Sequence[Database], cluster: LocalCluster) -> None:
        super().__init__(databases)
        self.cluster = cluster

    def connect(self, stack: ExitStack, member: int) -> Submitter:
        address = str(load(self.cluster[member + 1].config).listen.client)
        client = stack.enter_context(blocking.connect(address, timeout=TIMEOUT_S))

        def submit(*arguments: int) -> bool:
            try:
                read_result(client.submit("bank", b"%d %d %d %d" % arguments, "2pc").result)
            except Vetoed as veto:
                return not isinstance(veto, FailedInCommit)
            except SubmissionError:
                return False
            return True

        return submit

    def is_whole(self) -> bool:
        statuses = [node.status() for node in self.cluster.nodes.values()]
        return all(each and all(member["standing"] == "normal" for member in each["members"]) for each in statuses)

    def settle(self) -> None:
        """Also make the first member the master."""

        def is_settled() -> bool:
            if self.cluster.master() != 1:
                with suppress(CommandError):
                    self.cluster[1].api.send("POST", "/v1/master", body={"to": 1})
            return self.cluster.settled() and self.cluster.master() == 1

        wait_until("the nodes are current, and node 1 is the master", is_settled)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.cluster[1].freeze()
        try:
            with super().frozen():
                yield
        finally:
            self.cluster[1].thaw()

    @contextmanager
    def announced(self, freeze_s: float) -> Iterator[None]:
        change_id = announce(self.cluster[1], freeze_s)
        yield
        self.cluster[1].api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})


class Galera(System):
    def connect(self, stack: ExitStack, member: int) -> Submitter:
        connection = stack.enter_context(self.databases[member].connect())
        connection.autocommit(False)

        def submit(*arguments: int) -> bool:
            while True:
                try:
                    transfer(connection.cursor(), *arguments)
                    connection.commit()
                except Veto:
                    with suppress(pymysql.OperationalError):  # a conflict has already rolled it back
                        connection.rollback()
                    return True
                except pymysql.MySQLError as error:
                    connection.rollback()
                    if error.args[0] != ER.LOCK_DEADLOCK:  # which is how Galera reports a conflict between members
                        return False
                else:
                    return True

        return submit

    def is_whole(self) -> bool:
        return self._has_all_members() and all(server.is_synced() for server in self.servers)

    def _has_all_members(self) -> bool:
        return all((each.status("cluster_size"), each.status("ready")) == ("3", "ON") for each in self.servers)

    def settle(self) -> None:
        wait_until("all Galera members are synced", self.is_whole)
        wait_until("Galera is current", lambda: len({each.status("last_committed") for each in self.servers}) == 1)

    @contextmanager
    def desynchronized(self) -> Iterator[None]:
        """Exempt the first member from flow control, which is Galera's nearest equivalent of an announcement."""
        self.servers[0].admin("SET GLOBAL wsrep_desync = ON")
        yield
        wait_until("the Galera member has rejoined", self._has_all_members)
        self.servers[0].admin("SET GLOBAL wsrep_desync = OFF")


@contextmanager
def temporary_txvbcast(directory: Path) -> Iterator[Txvbcast]:
    """Run a new cluster for the duration of the block. Its nodes have ``directory`` on their Python path."""
    (plugins := directory / "twisted/plugins").mkdir(parents=True)
    shutil.copy(transfers.__file__, plugins)
    with ExitStack() as stack:
        databases = [stack.enter_context(temporary_server("mariadb")).create_database(*SCHEMA) for _ in ALL]
        cluster = LocalCluster(directory / "cluster")
        stack.callback(cluster.stop)
        for node, database in zip(cluster.nodes.values(), databases, strict=True):
            bank = {"name": "bank", "plugin": transfers.Transfers.plugin, "options": {"url": database.url}}
            with node.config.open("a") as file:
                file.write(f"resource_managers: {json.dumps([{'name': 'kv', 'plugin': 'kv'}, bank])}\n")
            node.program = directory
        cluster.start()
        yield Txvbcast(databases, cluster)


@contextmanager
def under_load(system: System, clients: Sequence[Submitter], accounts: int, variant: int = BLIND) -> Iterator[Run]:
    """Let each client send one transfer after another. The block is the window of the measurement."""
    run, is_over = Run(), threading.Event()

    def work(submit: Submitter) -> int:
        failures = 0
        while not is_over.is_set():
            if submit(variant, next(_numbers), *random.sample(range(accounts), 2)):
                run.successes.append(time.monotonic())
            else:
                failures += 1
        return failures

    def await_success() -> None:
        now_s = time.monotonic()
        wait_until("a transfer succeeds", lambda: run.successes and run.successes[-1] > now_s)

    system.settle()
    with ExitStack() as stack:
        failures = stack.enter_context(ThreadPoolExecutor(len(clients))).map(work, clients)
        stack.callback(is_over.set)
        await_success()
        time.sleep(WARM_UP_S)
        run.began_s = time.monotonic()
        yield run
        run.ended_s = time.monotonic()
        await_success()  # to end a gap that is still open
    run.failures = sum(failures)
    system.settle()  # so that no backlog takes CPU time from the next system


def measure_rate(
    system: System, clients: Sequence[Submitter], accounts: int, seconds: float, variant: int = BLIND
) -> Run:
    with under_load(system, clients, accounts, variant) as run:
        time.sleep(seconds)
    return run


def measure_freeze(
    system: System, notice: Callable[[], AbstractContextManager[None]], freeze_s: float, after_s: float
) -> Run:
    """Measure from before the notice until ``after_s`` after the frozen member is back."""
    with ExitStack() as stack, under_load(system, system.clients(stack, ALL[1:], FREEZE_SUBMITTERS), ACCOUNTS) as run:
        with notice(), system.frozen():
            time.sleep(freeze_s)
        wait_until("the frozen member is back", system.is_whole)
        time.sleep(after_s)
    return run


def failed(runs: Sequence[Run]) -> str:
    failures = sum(run.failures for run in runs)
    return f" ({failures:,} failed)" if failures else ""


def compare_rates(ours: Txvbcast, galera: Galera, rounds: int, seconds: float) -> None:
    print_headings(("transfers per second", "txvbcast", "Galera, on one member", "Galera, on all", "ratio"))
    for submitters, accounts, variant in LOADS:
        with ExitStack() as stack:
            targets = (ours, ALL), (galera, ALL[:1]), (galera, ALL)
            turns = [(system, system.clients(stack, members, submitters)) for system, members in targets]
            results = [[measure_rate(*turn, accounts, seconds, variant) for turn in turns] for _ in range(rounds)]
        cells = [
            f"{statistics.median(run.rate for run in runs):,.0f}{failed(runs)}" for runs in zip(*results, strict=True)
        ]
        ratios = [own.rate / best if (best := max(one.rate, every.rate)) else math.inf for own, one, every in results]
        name = f"{submitters} outstanding, {accounts:,} accounts{VARIANTS[variant]}"
        print_row(name, *cells, f"{statistics.median(ratios):.2f}")


def main() -> None:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="repetitions of each measurement (default: 3)")
    parser.add_argument(
        "--seconds", type=float, default=2, help="duration of a rate's measurement, and after a freeze (default: 2)"
    )
    parser.add_argument("--freeze", type=float, default=8, help="duration of a freeze in seconds (default: 8)")
    options = parser.parse_args()
    if min(options.rounds, options.seconds, options.freeze) <= 0:
        parser.error("--rounds, --seconds and --freeze must be positive")

    def print_gaps(
        name: str, before: str, system: System, notice: Callable[[], AbstractContextManager[None]] = nullcontext
    ) -> None:
        runs = [measure_freeze(system, notice, options.freeze, options.seconds) for _ in range(options.rounds)]
        gaps_s = [run.longest_gap_s for run in runs]
        print_row(name, before, f"{min(gaps_s):.2f} to {max(gaps_s):.2f} s{failed(runs)}")

    with workspace() as directory:
        with temporary_galera(SCHEMA) as databases, temporary_txvbcast(directory) as ours:
            galera = Galera(databases)
            compare_rates(ours, galera, options.rounds, options.seconds)
            sys.stdout.write("\n")
            print_headings(("system", "before the freeze", "longest gap"))
            print_gaps("txvbcast", "absence announced", ours, partial(ours.announced, options.freeze))
            print_gaps("txvbcast", "nothing", ours)
            print_gaps("Galera", "nothing", galera)
            print_gaps("Galera", "desynchronized", galera, galera.desynchronized)
        with temporary_galera(SCHEMA, SHORT_TIMEOUTS) as databases:
            print_gaps("Galera, suspect timeout of 1 s", "nothing", Galera(databases))


if __name__ == "__main__":
    try:
        main()
    except SkipTest as missing:
        sys.exit(f"error: {missing}")
