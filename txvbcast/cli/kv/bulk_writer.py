"""Write many keys in concurrent batches, for ``vbcast kv import``."""

from collections.abc import Callable, Iterator, Sequence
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
    OPERATIONS_MAX,
    Compare,
    PutOp,
    Relation,
    Step,
    Target,
    Txn,
    TxnCommand,
    decode_outcome,
    encode_command,
    why,
)

#: Number of concurrent writes, each on its own connection.
WRITERS = 8
#: The most bytes of keys and values in a batch, until the cluster refuses one.
BATCH_BYTES = 256 << 10


@attrs.define(eq=False)
class KeyWriter:
    """A writer that sets many keys in concurrent batches, and stops at the first failure.

    Whenever a batch is refused, it is split and all later ones are smaller. That finds the cluster's limit on payloads
    and, for any other reason, the key that has caused the refusal.

    :ivar timeout_s: the timeout for each batch.
    :ivar if_absent: whether to skip keys that already exist.
    :ivar written: number of keys set so far.
    :ivar left_alone: number of keys skipped because they already existed.
    :ivar in_doubt: number of keys whose write has an unknown outcome.
    """

    nodes: Failover
    timeout_s: float
    if_absent: bool
    written: int = 0
    left_alone: int = 0
    in_doubt: int = 0
    _batch_bytes: int = BATCH_BYTES
    _failures: list[CommandError] = attrs.field(factory=list)
    _resender: Resender = attrs.field(factory=Resender)
    _stores: dict[str, str] = attrs.field(factory=dict)  # by the URL of each node, since a witness has none
    _lock: Lock = attrs.field(factory=Lock)

    def write(self, lines: Iterator[KeyLine], count: int) -> None:
        """Set the ``count`` keys in ``lines``, which must be in descending order of size, without a key twice.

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
            self._write_batches(nodes, lines)

    def _write_batches(self, nodes: Failover, lines: Iterator[KeyLine]) -> None:
        while not self._failures and (batch := self._next_batch(lines)):
            try:
                written = self._put(nodes, batch[0]) if _fits_url(batch) else self._submit(nodes, batch)
            except CommandError as failed:
                self._on_failure(nodes, batch, failed)
                continue
            with self._lock:
                self.written += written
                self.left_alone += len(batch) - written

    def _next_batch(self, lines: Iterator[KeyLine]) -> list[KeyLine]:
        with self._lock:
            largest = next(lines, None)
            if largest is None:
                return []
            count = min(max(self._batch_bytes // _size_bytes(largest), 1), OPERATIONS_MAX)
            return [largest, *islice(lines, count - 1)]

    def _on_failure(self, nodes: Failover, batch: Sequence[KeyLine], failed: CommandError) -> None:
        first = batch[0]
        if len(batch) > 1 and failed.code in (ExitCode.REFUSED, ExitCode.USAGE):
            with self._lock:
                self._batch_bytes = min(self._batch_bytes, len(batch) // 2 * _size_bytes(first))
            self._write_batches(nodes, iter(batch))
            return
        key = printable(first.key.decode(errors="backslashreplace")[:KEY_CHARS_MAX])
        others = f", and {len(batch) - 1} more" if len(batch) > 1 else ""
        with self._lock:
            self._failures.append(failed.with_detail(f"{first.place}, key {key}{others}: {failed.message}"))
            self.in_doubt += len(batch) if failed.code is ExitCode.UNKNOWN else 0

    def _put(self, nodes: Failover, line: KeyLine) -> bool:
        """Set a key through its URL. Return False if it was skipped, because it exists."""
        path, timeout_s = f"/v1/kv/{quote(line.key, safe='')}", self.timeout_s
        request_id = new_request_id()  # lets another node deduplicate a retry
        query = {"timeout_ms": to_ms(timeout_s), "if_version": 0 if self.if_absent else None, "request_id": request_id}
        try:
            self._send(nodes, lambda api, seq: api.send("PUT", path, query, line.value, timeout_s, since=seq))
        except CommandError as failed:
            if "found_version" not in failed.document:
                raise
            return False
        return True

    def _submit(self, nodes: Failover, batch: Sequence[KeyLine]) -> int:
        """Set keys with the command that the etcd port would use. Return how many were not skipped."""
        payload = self._payload(batch)
        body = {"request_id": new_request_id(), "timeout_ms": to_ms(self.timeout_s), **as_json("payload", payload)}

        def send(api: Api, seq: int) -> ApiResponse:
            return api.send("POST", "/v1/tx", None, {**body, "rm": self._store_of(api)}, self.timeout_s, since=seq)

        try:
            result = decode_outcome(field_bytes(self._send(nodes, send).to_json(), "result"))
        except ValueError as error:
            raise CommandError("aborted", f"the key-value store does not support this write: {error}") from error
        if result.done is None:
            raise CommandError("aborted", why(result.failure))
        return sum(step.succeeded for step in result.done.steps) if self.if_absent else len(batch)

    def _send(self, nodes: Failover, send: Callable[[Api, int], ApiResponse]) -> ApiResponse:
        """Send a write to each node in turn. A refusal does not settle an earlier attempt's unknown outcome."""
        doubts: list[CommandError] = []

        def attempt(api: Api, seq: int) -> ApiResponse:
            try:
                return send(api, seq)
            except CommandError as failed:
                if failed.code is ExitCode.UNKNOWN:
                    doubts.append(failed)
                raise

        try:
            return self._resender.write(nodes, attempt)
        except CommandError as failed:
            if not doubts or failed.code is ExitCode.UNKNOWN or "found_version" in failed.document:
                raise
            raise doubts[0].with_detail(f"{doubts[0].message}; the retry failed: {failed.message}") from failed

    def _payload(self, batch: Sequence[KeyLine]) -> bytes:
        if len(batch) == 1 and not self.if_absent:  # the shortest form, since the value may be near the limit
            return encode_command(PutOp(batch[0].key, batch[0].value))
        steps: list[Step] = []
        for line in batch:
            if self.if_absent:
                steps.append(Txn((Compare(*range_of(line.key), Target.CREATED, Relation.EQUAL, 0),), 1))
            steps.append(PutOp(line.key, line.value))
        return encode_command(TxnCommand(tuple(steps)))

    def _store_of(self, api: Api) -> str:
        """Return the name of the key-value store that the HTTP API serves."""
        if api.url not in self._stores:
            stores = read_status(api)["kv_stores"]
            if not stores:
                raise CommandError("unreachable", f"{api.url} has no key-value store; use another node")
            self._stores[api.url] = stores[0]["name"]
        return self._stores[api.url]

    def _failure(self, keys: int) -> CommandError:
        """Return the error to report for a failed import, with the number of keys set so far added to its message.

        Of several errors, the one with the highest exit code is chosen, because its outcome is the least certain.
        """
        worst = max(self._failures, key=lambda failed: failed.code)
        so_far = f"{self.written} of {keys} keys are set"
        if self.in_doubt:
            so_far += f", {self.in_doubt} more may be set"
        if self.left_alone:
            so_far += f", {self.left_alone} already existed"
        detail = f"{worst.message}; {so_far}; the same import can be run again"
        return worst.with_detail(
            detail, keys=keys, set=self.written, left_alone=self.left_alone, in_doubt=self.in_doubt
        )


def _size_bytes(line: KeyLine) -> int:
    return len(line.key) + len(line.value)


def _fits_url(batch: Sequence[KeyLine]) -> bool:
    """Return whether a batch is a single key that is neither binary nor long."""
    text = batch[0].key.decode(errors="backslashreplace")
    return len(batch) == 1 and text.encode() == batch[0].key and len(text) <= KEY_CHARS_MAX
