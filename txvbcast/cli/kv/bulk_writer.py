"""Write many keys concurrently, for ``vbcast kv import``."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from threading import Event, Lock
from urllib.parse import quote

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.admin_client.status_fields import read_status
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.connection.resends import Resender
from txvbcast.cli.kv.jsonl import KeyLine
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import as_json, field_bytes, new_request_id
from txvbcast.runtime.text import printable
from txvbcast.wire.key_names import range_of
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import (
    Compare,
    PutOp,
    Relation,
    Target,
    Txn,
    TxnCommand,
    decode_outcome,
    encode_command,
    why,
)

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
    _store: str = ""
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
        text = line.key.decode(errors="backslashreplace")
        fits_url = text.encode() == line.key and len(text) <= KEY_CHARS_MAX
        try:
            is_written = (self._put if fits_url else self._submit)(nodes, line)
        except CommandError as failed:
            where = f"{line.place}, key {printable(text[:KEY_CHARS_MAX])}"
            self._failures.append(failed.with_detail(f"{where}: {failed.message}"))
            return
        with self._lock:
            self.written += is_written
            self.left_alone += not is_written

    def _put(self, nodes: Failover, line: KeyLine) -> bool:
        """Set a key through its URL. Return False if it was skipped, because it exists."""
        path, timeout_s = f"/v1/kv/{quote(line.key, safe='')}", self.timeout_s
        request_id = new_request_id()  # lets another node deduplicate a retry
        query = {"timeout_ms": to_ms(timeout_s), "if_version": 0 if self.if_absent else None, "request_id": request_id}
        try:
            self._resender.write(nodes, lambda api, seq: api.send("PUT", path, query, line.value, timeout_s, since=seq))
        except CommandError as failed:
            if "found_version" not in failed.document:
                raise
            return False
        return True

    def _submit(self, nodes: Failover, line: KeyLine) -> bool:
        """Do the same as :meth:`_put` for a binary or long key, with the command that the etcd port would use."""
        put = PutOp(line.key, line.value)
        is_absent = Compare(*range_of(line.key), Target.CREATED, Relation.EQUAL, 0)
        payload = encode_command(TxnCommand((Txn((is_absent,), 1), put)) if self.if_absent else put)
        body = {"request_id": new_request_id(), "timeout_ms": to_ms(self.timeout_s), **as_json("payload", payload)}

        def send(api: Api, seq: int) -> ApiResponse:
            return api.send("POST", "/v1/tx", None, {**body, "rm": self._store_of(api)}, self.timeout_s, since=seq)

        result = decode_outcome(field_bytes(self._resender.write(nodes, send).to_json(), "result"))
        if result.done is None:
            raise CommandError("aborted", why(result.failure))
        return not self.if_absent or result.done.steps[0].succeeded

    def _store_of(self, api: Api) -> str:
        """Return the name of the key-value store that the HTTP API serves."""
        if not self._store:
            stores = read_status(api)["kv_stores"]
            if not stores:
                raise CommandError("unreachable", f"{api.url} has no key-value store; use another node")
            self._store = stores[0]["name"]
        return self._store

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
