"""The second part of ``vbcast bench growth``: replace all keys of a store again and again, and then delete them."""

import contextlib
import time
from collections.abc import Iterator, Sequence
from random import Random
from statistics import mean
from typing import Final

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench.clusters import LocalNodes
from txvbcast.bench.load_native import RM, TIMEOUT_S
from txvbcast.bench.node_usage import POLL_INTERVAL_S, disk_use, memory_use, restart
from txvbcast.bench.peak import PeakSampler
from txvbcast.bench.report import number, progress
from txvbcast.cli.output.tables import console, table
from txvbcast.client import steps
from txvbcast.client.blocking import Client, connect
from txvbcast.config.file import load as load_config
from txvbcast.errors import SubmissionError
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import Compact, encode_command

TURNOVERS: Final = 10
#: The store has this many blocks of keys, and each block is deleted and refilled at once.
BLOCKS: Final = 200
BLOCK_KEYS: Final = 500
VALUE: Final = b"v" * 1024
#: The cluster is idle for this long after the deletion. Nodes release the memory within 30 s.
IDLE_S: Final = 40.0
#: The factor by which a figure may grow from the earlier half of the turnovers to the later half.
GROWN_MAX: Final = 1.2
FIGURES: Final = ("disk_bytes", "memory_bytes", "backup_bytes", "start_s")
HEADINGS: Final = (">turnover", ">disk MB", ">memory MB", ">backup MB", ">start s")


@attrs.frozen
class Usage:
    """A cluster's resource use after a turnover, or after the deletion.

    :ivar disk_bytes: the peak disk use of any node during the turnover, or the disk use after the deletion.
    :ivar memory_bytes: the largest node's resident memory, before the restart.
    :ivar start_s: the time from starting a node's process until it is normal.
    """

    disk_bytes: int
    memory_bytes: int
    backup_bytes: int
    start_s: float


@attrs.frozen
class Turnover:
    """The resource use after each turnover, and after all keys were deleted."""

    rounds: Sequence[Usage]
    emptied: Usage

    @property
    def grown(self) -> dict[str, float]:
        """The mean of each figure in the later half of the turnovers, relative to the earlier half."""
        settled = self.rounds[1:] or self.rounds  # the key history and the spare files fill up during the first
        half = (len(settled) + 1) // 2
        return _ratios(settled[-half:], settled[:half])

    @property
    def left(self) -> dict[str, float]:
        """Each figure after the deletion, relative to its mean during the turnovers."""
        return _ratios([self.emptied], self.rounds)

    @property
    def is_bounded(self) -> bool:
        """Whether every figure has levelled off, and has fallen after the deletion."""
        return max(self.grown.values()) <= GROWN_MAX and max(self.left.values()) < 1

    def to_json(self) -> dict[str, object]:
        """Return the ``turnover`` object of the benchmark's report."""
        return {**attrs.asdict(self), "grown": self.grown, "left": self.left}

    def show(self) -> None:
        """Print the results."""
        rows = [
            [name, *(number(getattr(usage, each) / 1e6, 0) for each in FIGURES[:-1]), number(usage.start_s, 2)]
            for name, usage in [*enumerate(self.rounds, 1), ("deleted", self.emptied)]
        ]
        console().print(table(HEADINGS, rows))
        for title, factors in (("later turnovers against earlier ones", self.grown), ("after the deletion", self.left)):
            click.echo(f"{title}: " + ", ".join(f"{name.split('_')[0]} {factors[name]:.2f}" for name in FIGURES))


def _ratios(some: Sequence[Usage], others: Sequence[Usage]) -> dict[str, float]:
    return {
        name: mean(getattr(each, name) for each in some) / (mean(getattr(each, name) for each in others) or 1)
        for name in FIGURES
    }


def measure_turnover(nodes: LocalNodes, turnovers: int) -> Turnover:
    """Fill the empty store of ``nodes``, replace its keys ``turnovers`` times, and then delete and compact them.

    :raises CommandError: if a write or a backup fails.
    """
    rounds, random = [], Random(0)
    with _connected(nodes) as client:
        for block in range(BLOCKS):
            _put(client, [_key(0, block, offset) for offset in range(BLOCK_KEYS)])
    for turnover in range(1, turnovers + 1):
        progress(f"turnover {turnover} of {turnovers}")
        with PeakSampler(lambda: disk_use(nodes), POLL_INTERVAL_S) as disk, _connected(nodes) as client:
            _turn_over(client, turnover, random)
        rounds.append(_usage(nodes, max(disk.peak, disk_use(nodes))))
    progress("deleting all keys")
    with _connected(nodes) as client:
        client.txn(then=[steps.delete_prefix("bench/")], timeout=TIMEOUT_S)
        revision = client.txn(then=[steps.put("deleted", b"")], timeout=TIMEOUT_S).revision
        client.submit(RM, encode_command(Compact(revision)), timeout=TIMEOUT_S)
    time.sleep(IDLE_S)
    return Turnover(rounds, _usage(nodes, disk_use(nodes)))


def _turn_over(client: Client, turnover: int, random: Random) -> None:
    """Replace each block of keys by one with new names, and overwrite half as many keys anywhere in the store."""
    for block in range(BLOCKS):
        client.txn(then=[steps.delete_prefix(_prefix(turnover - 1, block))], timeout=TIMEOUT_S)
        others = [divmod(each, BLOCK_KEYS) for each in random.sample(range(BLOCKS * BLOCK_KEYS), BLOCK_KEYS // 2)]
        _put(client, [_key(turnover, block, offset) for offset in range(BLOCK_KEYS)])
        _put(client, [_key(turnover - (other > block), other, offset) for other, offset in others])


def _prefix(turnover: int, block: int) -> str:
    return f"bench/{turnover:03d}/{block:03d}/"


def _key(turnover: int, block: int, offset: int) -> str:
    return f"{_prefix(turnover, block)}{offset:03d}"


def _put(client: Client, keys: Sequence[str]) -> None:
    failures = client.submit_many(RM, [put_payload(key, VALUE) for key in keys], timeout=TIMEOUT_S).failures
    if failures:
        raise next(iter(failures.values()))


@contextlib.contextmanager
def _connected(nodes: LocalNodes) -> Iterator[Client]:
    nodes.wait_until_normal()
    address = load_config(nodes.cluster[min(nodes.cluster.nodes)].config).listen.client
    try:
        with connect(f"tcp:{address}", silence_timeout=TIMEOUT_S) as client:
            yield client
    except SubmissionError as error:
        raise CommandError("unreachable", f"a write failed: {error}") from error


def _usage(nodes: LocalNodes, disk_bytes: int) -> Usage:
    memory_bytes, api = memory_use(nodes), nodes.cluster[min(nodes.cluster.nodes)].api
    return Usage(disk_bytes, memory_bytes, sum(map(len, api.chunks("/v1/backup", TIMEOUT_S))), restart(nodes))
