"""``vbcast bench copy``: compare the throughput of large values with writing the same bytes directly to files."""

import os
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.bench.clusters import LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import ALONE, LARGE_PAYLOAD_BYTES, SOME, on_this_machine
from txvbcast.bench.options import clients_option, outstanding_option, payload_option, seconds_option
from txvbcast.bench.report import number, progress, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

#: Minimum and maximum number of bytes that the plain copy writes to each file.
COPY_BYTES_MIN = 16 << 20
COPY_BYTES_MAX = 512 << 20
HEADINGS = (
    ">payload",
    ">outstanding",
    ">committed/s",
    ">cluster MB/s",
    ">plain copy MB/s",
    ">ratio",
    ">failed",
    ">cores",
)


@attrs.frozen
class CopyComparison:
    """A comparison of a cluster's throughput with the throughput of a plain file copy.

    :ivar plain_bytes_per_s: the copy's throughput per file. The copy writes one file for each node.
    """

    measured: Measurement
    plain_bytes_per_s: float

    @property
    def ratio(self) -> float:
        """The cluster's throughput divided by the plain copy's."""
        return self.measured.bytes_per_s / self.plain_bytes_per_s

    def to_json(self) -> dict[str, Any]:
        own = {
            "bytes_per_s": self.measured.bytes_per_s,
            "plain_bytes_per_s": self.plain_bytes_per_s,
            "ratio": self.ratio,
        }
        return {**self.measured.to_json(), **own}


@click.command(short_help="Compare large-value throughput with a plain file copy.")
@outstanding_option((ALONE, SOME))
@payload_option(LARGE_PAYLOAD_BYTES, least_bytes=1)
@seconds_option(5.0)
@clients_option
@json_command
def copy(outstanding: tuple[int, ...], payload_bytes: int, seconds: float, clients: int, as_json: bool) -> int:
    """Compare the bytes per second that a three-node cluster commits with a plain file copy.

    The plain copy writes the same number of bytes to three new files on the same disk, in parallel. It calls fsync on
    each file after every --outstanding times --payload bytes.
    """
    conditions = on_this_machine()
    with local_nodes() as nodes:
        found = [compare(nodes, count, payload_bytes, seconds, clients) for count in outstanding]
    write_report(as_json, conditions, {"points": [each.to_json() for each in found]}, lambda: _show(found))
    return ExitCode.DONE if all(each.measured.committed for each in found) else ExitCode.REFUSED


def compare(nodes: LocalNodes, outstanding: int, payload_bytes: int, seconds: float, clients: int) -> CopyComparison:
    """Measure the cluster's throughput, then time a plain copy of a similar amount of data on the same disk.

    :raises CommandError: if the measurement or the copy fails.
    """
    cluster = nodes.cluster
    point = Point(OURS, "client", len(cluster.nodes), "master", "broadcast", payload_bytes, outstanding)
    (measured,) = measure_all(nodes, [point], seconds, clients)
    nodes.wait_until_settled()
    total_bytes = min(max(measured.total * payload_bytes, COPY_BYTES_MIN), COPY_BYTES_MAX)
    progress(f"copying {total_bytes >> 20} MiB to {len(cluster.nodes)} files")
    try:
        plain = copy_bytes_per_s(cluster.directory, len(cluster.nodes), total_bytes, outstanding * payload_bytes)
    except OSError as error:  # such as a full disk
        raise CommandError("unreachable", f"the plain copy failed: {error}") from error
    return CopyComparison(measured, plain)


def copy_bytes_per_s(directory: Path, files: int, total_bytes: int, synced_bytes: int) -> float:
    """Write several new files in parallel, and return the bytes per second written to each.

    :param total_bytes: the number of bytes to write to each file.
    :param synced_bytes: the number of bytes between two fsync calls.
    :raises OSError: if a file cannot be written.
    """
    block = os.urandom(min(synced_bytes, total_bytes))
    count = -(-total_bytes // len(block))
    with tempfile.TemporaryDirectory(dir=directory) as folder, ThreadPoolExecutor(files) as threads:
        began_s = time.perf_counter()
        filling = [threads.submit(_fill, Path(folder, str(k)), block, count) for k in range(files)]
        for each in filling:
            each.result()
        return count * len(block) / (time.perf_counter() - began_s)


def _fill(path: Path, block: bytes, count: int) -> None:
    with path.open("wb", buffering=0) as file:
        for _ in range(count):
            rest = memoryview(block)
            while rest:
                rest = rest[file.write(rest) :]
            os.fsync(file.fileno())


def _show(found: Sequence[CopyComparison]) -> None:
    console().print(table(HEADINGS, [_row(each) for each in found]))


def _row(compared: CopyComparison) -> list[object]:
    measured = compared.measured
    return [
        measured.point.payload_bytes,
        measured.point.outstanding,
        number(measured.committed_per_s, 0),
        number(measured.bytes_per_s / 1e6, 1),
        number(compared.plain_bytes_per_s / 1e6, 1),
        number(compared.ratio, 2),
        measured.failed,
        number(measured.cores_used, 2),
    ]
