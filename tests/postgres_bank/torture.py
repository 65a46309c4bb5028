"""Inject faults into the bank under conflicting transfers, and audit it: ``torture DIRECTORY SEED SECONDS``.

Each basic fault is injected once, and random ones follow until the time is over. ``test_torture.py`` runs this in a
network namespace of its own, because it filters packets.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from examples.postgres_bank.sandbox.cluster import start_all, temporary_nodes, wait_current
from examples.postgres_bank.sandbox.postgres import find_programs
from tests.postgres_bank.audit import audit
from tests.postgres_bank.faults import ALL_FAULTS, FAULTS, Target, instrument
from tests.postgres_bank.transfers import Transfers

ACCOUNTS = 16
#: Snapshots are frequent, but a killed node returns without one, which would hide a faulty recovery.
SETTINGS = {"snapshot_every": "512KiB", "queue": {"max_bytes": "1MiB"}, "heartbeat": {"timeout": "1s"}}


def schedule(rng: random.Random, seconds: float) -> Iterator[str]:
    deadline_s = time.monotonic() + seconds
    yield from rng.sample(list(FAULTS), len(FAULTS))
    while True:
        for name in rng.sample(list(ALL_FAULTS), len(ALL_FAULTS)):
            if time.monotonic() > deadline_s:
                return
            yield name


def report(line: str) -> None:
    sys.stderr.write(f"{time.strftime('%T')} {line}\n")


def torture(directory: Path, seed: int, seconds: float) -> list[str]:
    """Return the violations."""
    rng = random.Random(seed)
    with temporary_nodes(find_programs(), directory) as nodes:
        for node in nodes:
            instrument(node)
            node.configure(**SETTINGS)
            node.database.query(f"DELETE FROM accounts WHERE id > {ACCOUNTS}")
        start_all(nodes)
        ended = []
        for name in schedule(rng, seconds):
            node, *others = rng.sample(nodes, len(nodes))
            report(f"node {node.id}: {name}")
            with Transfers(nodes, ACCOUNTS, rng.getrandbits(32)) as load:
                load.wait_commits([node])
                ALL_FAULTS[name](Target(node, others, load))
                wait_current(nodes)
                load.wait_commits(nodes)
            ended += load.ended
            if violations := audit(nodes, ended, ACCOUNTS):  # now, since a later snapshot would overwrite the evidence
                return violations
        report(f"outcomes: {dict(Counter(each.outcome for each in ended))}")
        return []


def main(directory: str, seed: str, seconds: str) -> None:
    if subprocess.check_output(["ip", "link", "show", "up"]):
        sys.exit("run this in a new network namespace, as with 'unshare --net'")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    sys.exit("\n".join(torture(Path(directory), int(seed), float(seconds))) or 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
