"""``python -m tests.api.etcd.compare A B --seed N --requests N --way json|grpc``: compare two etcd API servers.

All data on both servers is deleted. The exit status is 0 if their responses match, and 1 otherwise.
"""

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

#: The number of requests generated per seed.
LENGTH: Final = 100
#: How often a sequence is run before a difference is reported despite leader changes.
RUNS_MAX: Final = 5
PROTOCOLS: Final[Mapping[str, Callable[[str], Connection]]] = {"json": JsonConnection, "grpc": GrpcConnection}


@contextlib.contextmanager
def side_by_side(addresses: tuple[str, str], way: str) -> Iterator[Comparison]:
    """Connect to both servers, and yield a comparison of them."""
    sides = [Side(PROTOCOLS[way](address)) for address in addresses]
    try:
        yield Comparison(*sides)
    finally:
        for side in sides:
            side.close()


def terms(addresses: tuple[str, str]) -> list[str]:
    """Return each server's Raft term, or an empty string for a server that does not respond."""
    found = []
    for address in addresses:
        with contextlib.closing(JsonConnection(address)) as connection:
            connection.send("kv/range", {"key": "AA==", "serializable": True})
            response = connection.receive()
            found.append("" if response.is_error else str(response.document["header"]["raft_term"]))
    return found


def run(comparison: Comparison, addresses: tuple[str, str], requests: Sequence[Request]) -> Difference | None:
    """Send a sequence to both servers, and return the first difference.

    The sequence is repeated if a leader changed during it, because that restarts all lease timers. It is also repeated
    if the first server, which is the reference, left a watch request unanswered.
    """
    difference = None
    for _ in range(RUNS_MAX):
        before = terms(addresses)
        difference = comparison.run(requests)
        if difference is None or (terms(addresses) == before and difference.responses[0] != MISSING):
            break
    return difference


def compare(addresses: tuple[str, str], seeds: range, way: str) -> str:
    """Run each seed's sequence on both servers. Return a report of the first difference, or an empty string."""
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
    parser.add_argument("addresses", nargs=2, metavar="HOST:PORT", help="the two servers; all their data is deleted")
    parser.add_argument("--seed", type=int, default=1, help="first random seed (default: 1)")
    parser.add_argument("--requests", type=int, default=10_000, help="approximate number of requests (default: 10,000)")
    parser.add_argument("--way", choices=PROTOCOLS, default="json", help="protocol to use (default: json)")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + -(-options.requests // LENGTH))
    difference = compare(tuple(options.addresses), seeds, options.way)
    sys.stdout.write(difference or f"{len(seeds) * LENGTH} requests: no difference\n")
    return 1 if difference else 0


if __name__ == "__main__":
    sys.exit(main())
