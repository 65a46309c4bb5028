"""Sets many keys, with several writes under way at a time."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Event, Lock
from urllib.parse import quote

import attrs

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.failover import Failover
from txvbcast.cli.kv.jsonl import KeyLine
from txvbcast.cli.session import printable, to_ms
from txvbcast.cli.submit import new_request_id

#: Writes that are under way at a time, each over a connection of its own.
WRITERS = 32


@attrs.define(eq=False)
class KeyWriter:
    """Sets keys, until one cannot be set.

    :ivar timeout_s: for each key.
    :ivar if_absent: leave keys alone that are there.
    :ivar written: keys that are set.
    :ivar left_alone: keys that were there.
    """

    nodes: Failover
    timeout_s: float
    if_absent: bool
    written: int = 0
    left_alone: int = 0
    _failures: list[CommandError] = attrs.field(factory=list)
    _lock: Lock = attrs.field(factory=Lock)

    def write(self, lines: Sequence[KeyLine]) -> None:
        """Set the keys of ``lines``, each of which is there once.

        :raises CommandError: not all are set; it says how many are.
        """
        # The largest goes first, and alone: if the cluster does not take it, nothing has been changed.
        ordered = sorted(lines, key=lambda line: line.payload_bytes, reverse=True)
        self._write_side_by_side([ordered[:1]])
        self._write_side_by_side([ordered[first::WRITERS] for first in range(1, WRITERS + 1)])
        if self._failures:
            raise self._failure(len(lines))

    def _write_side_by_side(self, shares: Sequence[Sequence[KeyLine]]) -> None:
        """Have a thread write each share; after Ctrl-C what is under way still gets its answers."""
        # A pool does not wait for a thread whose start was interrupted, so none writes before all are started.
        started = Event()
        with ThreadPoolExecutor(len(shares)) as pool:
            try:
                writers = [pool.submit(self._write_each, share, started) for share in shares]
                started.set()
                for writer in writers:
                    writer.result()
            except KeyboardInterrupt:
                self._failures.append(CommandError("interrupted", "interrupted", code=ExitCode.INTERRUPTED))
            finally:
                started.set()

    def _write_each(self, lines: Sequence[KeyLine], started: Event) -> None:
        started.wait()
        with self.nodes.keeping() as nodes:
            for line in lines:
                if self._failures:
                    return
                self._write_one(nodes, line)

    def _write_one(self, nodes: Failover, line: KeyLine) -> None:
        path, timeout_s = f"/v1/kv/{quote(line.key, safe='')}", self.timeout_s
        named = new_request_id()  # another node may know it already
        query = {"timeout_ms": to_ms(timeout_s), "if_version": 0 if self.if_absent else None, "request_id": named}
        try:
            nodes.ask(lambda api: api.send("PUT", path, query, line.value, timeout_s))
        except CommandError as failed:
            if "found_version" not in failed.document:
                where = f"line {line.number}, key {printable(line.key)}"
                self._failures.append(failed.saying(f"{where}: {failed.message}"))
                return
            with self._lock:
                self.left_alone += 1
        else:
            with self._lock:
                self.written += 1

    def _failure(self, keys: int) -> CommandError:
        """The failure that leaves the most open, and how far the writes have come."""
        worst = max(self._failures, key=lambda failed: failed.code)
        so_far = f"{self.written} of {keys} keys are set"
        if self.left_alone:
            so_far += f", {self.left_alone} were there"
        detail = f"{worst.message}; {so_far}; the same import can be run again"
        return worst.saying(detail, keys=keys, set=self.written, left_alone=self.left_alone)
