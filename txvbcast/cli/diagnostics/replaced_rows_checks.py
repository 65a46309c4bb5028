"""The doctor's note of the rows that dumps have removed from SQL databases."""

import shlex
from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import OK, Finding
from txvbcast.config.units import format_approximate_size
from txvbcast.wire.status import DiskStatus


def of_replaced_rows(disk: DiskStatus | None) -> Iterator[Finding]:
    """Name each file. This is no warning, because a node that was merely behind also has one."""
    for file in disk["replaced_rows"] if disk else ():
        size, path = format_approximate_size(file["size_bytes"]), shlex.quote(file["path"])
        detail = f"{path} ({size}) has rows that a dump lacked, because they were outdated or written by hand"
        yield Finding(OK, "replaced rows", f"{detail}; see docs/reference/sql.md#replaced-rows")
