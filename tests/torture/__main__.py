"""Inject faults into a bank under conflicting transfers, and audit it after each.

Each basic fault is injected once, and random ones follow until the time is over. Run this as root in new network, mount
and PID namespaces, as ``test_torture.py`` does, because it filters packets and mounts file systems.
"""

import argparse
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack
from itertools import chain
from pathlib import Path

from examples.postgres_bank.sandbox.cluster import start_all, wait_current
from tests.sql.servers import temporary_server
from tests.torture.audit import audit_cluster
from tests.torture.banks import SQL_BANK, SUBJECTS
from tests.torture.cluster import Cluster, log, new_cluster
from tests.torture.faults import STARTING_EMPTY, Fault, faults_for
from tests.torture.schema_changes import SCHEMA_CHANGES
from tests.torture.sql_bank import GROUP_COMMIT, MIXED
from tests.torture.target import BUSY_ACCOUNTS, Target
from tests.torture.transfers import Transfer, Transfers

BASE_PORT = 20_000
#: The size of each server's file system, which is in memory.
DISK_MIB = 400


def schedule(rng: random.Random, basic: Collection[str], every: Collection[str], seconds: float) -> Iterator[str]:
    deadline_s = time.monotonic() + seconds
    names = rng.sample(list(basic), len(basic))
    # Once the log has been compacted, every snapshot has the initial rows anyway.
    first = next((name for name in names if name in STARTING_EMPTY), None)
    yield from sorted(names, key=lambda name: name != first)
    while True:
        for name in rng.sample(list(every), len(every)):
            if time.monotonic() > deadline_s:
                return
            yield name


def torture(cluster: Cluster, faults: Iterable[tuple[str, Fault]], rng: random.Random) -> list[str]:
    """Start a cluster, inject these faults, and return the violations."""
    start_all(cluster.nodes)
    ended: list[Transfer] = []
    injected = 0
    for name, fault in faults:
        node, *others = rng.sample(cluster.nodes, len(cluster.nodes))
        log(f"node {node.id}: {name}")
        with Transfers(cluster.nodes, BUSY_ACCOUNTS, rng.getrandbits(32), cluster.bank) as load:
            load.wait_commits([node])
            fault(Target(cluster, node, others, load, ended))
            wait_current(cluster.nodes)
            load.wait_commits(cluster.nodes)
        ended += load.ended
        injected += 1
        if violations := audit_cluster(cluster, ended):  # now, since a later snapshot would overwrite the evidence
            return violations
    log(f"{injected} faults; outcomes: {dict(Counter(each.outcome for each in ended))}")
    return []


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.torture", description=__doc__)
    parser.add_argument("subject", choices=SUBJECTS, help="the example bank, or the database of the SqlManager bank")
    parser.add_argument("directory", type=Path, help="a new directory for the nodes' files")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=0)
    parser.add_argument("--only", action="append", metavar="FAULT", help="inject only the faults with these names")
    parser.add_argument("--schema-changes", action="store_true", help="end with the schema changes of an SqlManager")
    parser.add_argument("--group-commit", action="store_true", help="give the SqlManager bank group commit")
    parser.add_argument("--mixed", action="store_true", help="with --group-commit, only on the nodes with an odd ID")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    bank, dialect = SUBJECTS[arguments.subject]
    basic, every = faults_for(bank, dialect)
    if (arguments.schema_changes or arguments.group_commit) and bank is not SQL_BANK:
        sys.exit("--schema-changes and --group-commit need the SqlManager bank; choose sqlite, postgresql or mariadb")
    if arguments.mixed and not arguments.group_commit:
        sys.exit("--mixed needs --group-commit")
    if arguments.group_commit:
        os.environ[GROUP_COMMIT] = MIXED if arguments.mixed else "1"
    if arguments.only:
        if unknown := set(arguments.only) - set(every):
            sys.exit(f"unknown faults {sorted(unknown)}; choose from {sorted(every)}")
        basic = every = {name: every[name] for name in arguments.only}
    if subprocess.check_output(["ip", "link", "show", "up"]):
        sys.exit("run this in new namespaces, as with 'unshare --net --mount --pid --fork --mount-proc'")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for name in [name for name in os.environ if name.startswith("VBCAST_")]:
        del os.environ[name]
    rng = random.Random(f"{arguments.subject} {arguments.seed}")
    with ExitStack() as stack:
        servers = [stack.enter_context(temporary_server(dialect, DISK_MIB)) for _ in range(3)]
        for server in servers:
            bank.prepare_server(server)
        directory = arguments.directory.absolute() / "cluster"
        cluster = stack.enter_context(new_cluster(bank, directory, BASE_PORT, servers, bank.accounts))
        names = schedule(rng, basic, every, arguments.seconds)
        changes = SCHEMA_CHANGES if arguments.schema_changes else {}
        violations = torture(cluster, chain(((name, every[name]) for name in names), changes.items()), rng)
    sys.exit("\n".join(violations) or 0)


if __name__ == "__main__":
    main()
