"""Read the progress reports that precede a backup while the node dumps its databases."""

import time
from collections.abc import Iterator
from typing import Final

import click
import msgspec

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.config.units import format_approximate_size
from txvbcast.errors import StoreError
from txvbcast.wire.backup_progress import BackupProgress

#: The shortest time between two lines of progress.
SHOW_INTERVAL_S: Final = 5.0
#: The size limit of one report.
LINE_BYTES_MAX: Final = 1 << 16


class ProgressReader:
    """Separates the reports from the backup, and shows them on stderr.

    :ivar warning: the node's warning about the backup, or an empty string.
    :ivar has_begun: whether the backup itself has begun.
    """

    def __init__(self) -> None:
        self.warning = ""
        self.has_begun = False
        self._next_s = time.monotonic()

    def backup_in(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the part of a response that follows the reports.

        :raises CommandError: the node cannot provide a backup.
        :raises StoreError: a report is invalid.
        """
        rest = b""
        for chunk in chunks:
            rest += chunk
            while b"\n" in rest:
                line, _, rest = rest.partition(b"\n")
                if self._take(line).ready:
                    self.has_begun = True
                    yield rest
                    yield from chunks
                    return
            if len(rest) > LINE_BYTES_MAX:
                raise StoreError("a progress report is too long")

    def _take(self, line: bytes) -> BackupProgress:
        try:
            report = msgspec.json.decode(line, type=BackupProgress)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StoreError(f"a progress report is invalid: {error}") from error
        if report.error:
            raise CommandError("no-quorum", report.error)
        self.warning = report.warning
        if not report.ready and time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + SHOW_INTERVAL_S
            click.echo(_describe(report), err=True)
        return report


def _describe(report: BackupProgress) -> str:
    if report.comparing:
        return "The nodes are comparing their databases."
    if not report.dumped_bytes:  # only streams report their size
        return "The node is taking a snapshot."
    return f"The node is dumping its databases: {format_approximate_size(report.dumped_bytes)}"
