"""``python -m tests.api.etcd.compare A B --seed N --requests N --way json|grpc``: compare two servers.

What they hold is deleted.  The exit status is 0 if they answer alike, 1 if not.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from tests.api.etcd.comparison import Comparison, Difference
from tests.api.etcd.generator import sequence
from tests.api.etcd.over_grpc import GrpcConnection
from tests.api.etcd.over_json import JsonConnection
from tests.api.etcd.report import report
from tests.api.etcd.requests import Request
from tests.api.etcd.side import MISSING, Connection, Side

#: So many requests follow from one seed.
LENGTH: Final = 100
#: So many leaders may change before that is a difference itself.
RUNS_MAX: Final = 5
WAYS: Final[Mapping[str, Callable[[str], Connection]]] = {"json": JsonConnection, "grpc": GrpcConnection}


@contextlib.contextmanager
def side_by_side(addresses: tuple[str, str], way: str) -> Iterator[Comparison]:
    """The servers at these addresses, as long as the block lasts."""
    sides = [Side(WAYS[way](address)) for address in addresses]
    try:
        yield Comparison(*sides)
    finally:
        for side in sides:
            side.close()


def terms(addresses: tuple[str, str]) -> list[str]:
    """The terms of the servers' leaders; empty for one that does not answer."""
    found = []
    for address in addresses:
        with contextlib.closing(JsonConnection(address)) as connection:
            connection.send("kv/range", {"key": "AA==", "serializable": True})
            answer = connection.receive()
            found.append("" if answer.is_error else str(answer.document["header"]["raft_term"]))
    return found


def run(comparison: Comparison, addresses: tuple[str, str], requests: Sequence[Request]) -> Difference | None:
    """Send a sequence to both; what differs.

    A server that gets another leader meanwhile begins the time of all leases anew, so it is asked again; and so is the
    first one, by which the other is measured, when it leaves a watch without an answer.
    """
    difference = None
    for _ in range(RUNS_MAX):
        before = terms(addresses)
        difference = comparison.run(requests)
        if difference is None or (terms(addresses) == before and difference.answers[0] != MISSING):
            break
    return difference


def compare(addresses: tuple[str, str], seeds: range, way: str) -> str:
    """Send the sequence of each seed to both; what is said of the first difference, empty if there is none."""
    with side_by_side(addresses, way) as comparison:
        for seed in seeds:
            requests = sequence(seed, LENGTH, way)
            if difference := run(comparison, addresses, requests):
                again = f"python -m tests.api.etcd.compare A B --seed {seed} --requests 1 --way {way}"
                return f"{again}\n{report(comparison, requests, difference)}\n"
    return ""


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.api.etcd.compare", description="Compare two servers.")
    parser.add_argument("addresses", nargs=2, metavar="HOST:PORT", help="what they hold is deleted")
    parser.add_argument("--seed", type=int, default=1, help="where the sequences begin (default 1)")
    parser.add_argument("--requests", type=int, default=10_000, help="about how many are sent (default 10,000)")
    parser.add_argument("--way", choices=WAYS, default="json", help="how they are sent (default json)")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + -(-options.requests // LENGTH))
    difference = compare(tuple(options.addresses), seeds, options.way)
    sys.stdout.write(difference or f"{len(seeds) * LENGTH} requests: no difference\n")
    return 1 if difference else 0


if __name__ == "__main__":
    sys.exit(main())
