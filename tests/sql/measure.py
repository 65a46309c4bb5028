"""Measure one manager's time, memory and reactor delays for a large table: ``python -m tests.sql.measure ROWS``.

Each database is measured in a process of its own, so that the peak memory is that of its manager.
"""

import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable
from typing import IO, Any

from twisted.internet import task
from twisted.internet.defer import Deferred, succeed

from tests.sql.servers import DIALECTS, temporary_server
from tests.sql.support import Context, checksum, replicating

SCHEMA = "CREATE TABLE t (id INT PRIMARY KEY, n BIGINT, body VARCHAR(200))"


def fill(dialect: str, rows: int) -> str:
    """Return a statement that inserts rows of 200 bytes."""
    numbers = {
        "sqlite": f"(WITH s(seq) AS (SELECT 1 UNION ALL SELECT seq + 1 FROM s LIMIT {rows}) SELECT * FROM s)",
        "postgresql": f"generate_series(1, {rows}) AS s(seq)",
        "mariadb": f"seq_1_to_{rows}",
    }
    return f"INSERT INTO t SELECT seq, seq, '{'x' * 188}' FROM {numbers[dialect]}"


class FileReader:
    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    def read(self) -> Deferred[bytes]:
        return succeed(self._file.read(1 << 20))

    def rewind(self) -> None:
        self._file.seek(0)


async def timed(call: Awaitable[Any]) -> str:
    """Return the duration of a call, and the reactor's longest delay meanwhile."""
    times_s: list[float] = []
    ticking = task.LoopingCall(lambda: times_s.append(time.monotonic()))
    ticking.start(0.005)
    await call
    ticking.stop()
    times_s.append(time.monotonic())
    gap_s = max(later - earlier for earlier, later in zip(times_s, times_s[1:], strict=False))
    return f"{times_s[-1] - times_s[0]:.1f} s ({1000 * gap_s:.0f} ms)"


async def measure(dialect: str, rows: int) -> None:
    async def dump() -> None:
        while chunk := await view.read():
            file.write(chunk)
        view.close()

    async def fix() -> None:
        nonlocal view
        view = await source.open_snapshot()

    view: Any = None
    with temporary_server(dialect) as server, tempfile.TemporaryFile() as file:
        source = replicating("t")("t", server.create_database(SCHEMA, fill(dialect, rows)).url)
        target = replicating("t")("t", server.create_database(SCHEMA).url)
        context = Context("measure", 1)
        await target.start(context)
        cells = [await timed(each) for each in (source.start(context), fix(), dump(), checksum(source))]
        cells.append(await timed(target.restore_stream(FileReader(file), 1)))
        assert await checksum(source) == await checksum(target)
        await source.stop()
        await target.stop()
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    sys.stdout.write(f"| {dialect} | {' | '.join(cells)} | {peak_mib} MiB | {len(context.outages)} |\n")


def main(rows: str, dialect: str = "") -> None:
    if dialect:
        task.react(lambda _: Deferred.fromCoroutine(measure(dialect, int(rows))))
    sys.stdout.write("| database | first start | view | dump | checksum | restore | peak memory | outages |\n")
    sys.stdout.flush()
    for each in DIALECTS:
        subprocess.run([sys.executable, "-m", "tests.sql.measure", rows, each], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
