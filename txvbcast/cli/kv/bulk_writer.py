"""Write many keys concurrently, for ``vbcast kv import``."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from threading import Event, Lock
from urllib.parse import quote

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.connection.resends import Resender
from txvbcast.cli.kv.jsonl import KeyLine
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import new_request_id
from txvbcast.runtime.text import printable

#: Number of concurrent writes, each on its own connection.
WRITERS = 32


@attrs.define(eq=False)
class KeyWriter:
    """A writer that sets many keys concurrently, and stops at the first failure.

    :ivar timeout_s: the timeout for each key.
    :ivar if_absent: whether to skip keys that already exist.
    :ivar written: number of keys set so far.
    :ivar left_alone: number of keys skipped because they already existed.
    """

    nodes: Failover
    timeout_s: float
    if_absent: bool
    written: int = 0
    left_alone: int = 0
    _failures: list[CommandError] = attrs.field(factory=list)
    _resender: Resender = attrs.field(factory=Resender)
    _lock: Lock = attrs.field(factory=Lock)

    def write(self, lines: Iterator[KeyLine], count: int) -> None:
        """Set the ``count`` keys in ``lines``, which must start with the largest and not contain a key twice.

        :raises CommandError: if a write fails. The message says how many keys were set.
        """
        # Write the largest value first, on its own: if the cluster rejects its size, nothing has been changed.
        self._write_concurrently(islice(lines, 1), 1)
        self._write_concurrently(lines, WRITERS)
        if self._failures:
            raise self._failure(count)

    def _write_concurrently(self, lines: Iterator[KeyLine], threads: int) -> None:
        """Write ``lines`` in several threads. After Ctrl-C, wait for the outstanding writes to finish."""
        # The pool does not wait for a thread whose start was interrupted, so no thread writes until all have started.
        started = Event()
        with ThreadPoolExecutor(threads) as pool:
            try:
                writers = [pool.submit(self._write_each, lines, started) for _ in range(threads)]
                started.set()
                for writer in writers:
                    writer.result()
            except KeyboardInterrupt:
                self._failures.append(CommandError("interrupted", "interrupted", code=ExitCode.INTERRUPTED))
            finally:
                started.set()

    def _write_each(self, lines: Iterator[KeyLine], started: Event) -> None:
        started.wait()
        with self.nodes.persistent() as nodes:
            while not self._failures:
                with self._lock:
                    line = next(lines, None)
                if line is None:
                    return
                self._write_one(nodes, line)

    def _write_one(self, nodes: Failover, line: KeyLine) -> None:
        path, timeout_s = f"/v1/kv/{quote(line.key, safe='')}", self.timeout_s
        request_id = new_request_id()  # lets another node deduplicate a retry
        query = {"timeout_ms": to_ms(timeout_s), "if_version": 0 if self.if_absent else None, "request_id": request_id}
        try:
            self._resender.write(nodes, lambda api, seq: api.send("PUT", path, query, line.value, timeout_s, since=seq))
        except CommandError as failed:
            if "found_version" not in failed.document:
                where = f"{line.place}, key {printable(line.key)}"
                self._failures.append(failed.with_detail(f"{where}: {failed.message}"))
                return
            with self._lock:
                self.left_alone += 1
        else:
            with self._lock:
                self.written += 1

    def _failure(self, keys: int) -> CommandError:
        """Return the error to report for a failed import, with the number of keys set so far added to its message.

        Of several errors, the one with the highest exit code is chosen, because its outcome is the least certain.
        """
        worst = max(self._failures, key=lambda failed: failed.code)
        so_far = f"{self.written} of {keys} keys are set"
        if self.left_alone:
            so_far += f", {self.left_alone} already existed"
        detail = f"{worst.message}; {so_far}; the same import can be run again"
        return worst.with_detail(detail, keys=keys, set=self.written, left_alone=self.left_alone)
