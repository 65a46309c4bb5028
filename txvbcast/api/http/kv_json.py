"""Convert keys, key events and operation results to JSON objects."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
import msgspec

from txvbcast.api.http.parsing import bytes_field
from txvbcast.kv.reader import KvReader, OpResult
from txvbcast.kv.service import KEYS_AT_ONCE
from txvbcast.kv.versions import VersionOf, overwritten_version
from txvbcast.runtime.steps import Steps
from txvbcast.wire.key_names import key_of, range_of
from txvbcast.wire.kv_operations import PutOp, RangeOp
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: The approximate size of a key's JSON object, without the key and the value.
KEY_BYTES: Final = 100
#: The results of a transaction are encoded one at a time if they are larger than this together.
RESULTS_BYTES_MAX: Final = 16 << 20


def key_json(name: str, value: StoredValue, version_of: VersionOf) -> dict[str, Any]:
    """Return a key, its value and its metadata as a JSON object."""
    document = {
        **bytes_field("key", key_of(name)),
        **bytes_field("value", value.value),
        "version": version_of(name, value),
        "revision": value.modified or value.seq,  # a watch comes here for each event, so calls count
        "create_revision": value.created or value.seq,
        "writes": value.writes,
    }
    return {**document, "lease": value.lease} if value.lease else document


def key_event_json(change: KeyEvent, version_of: VersionOf) -> dict[str, Any]:
    """Return a key's state after a key event as a JSON object.  Version 0 means that the key was deleted."""
    if change.after.writes:
        return key_json(change.name, change.after, version_of)
    return {**bytes_field("key", key_of(change.name)), "version": 0, "revision": change.after.modified}


def size_of_results(results: Iterable[OpResult]) -> int:
    """Estimate the size in bytes of a transaction's results in JSON."""
    return sum([KEY_BYTES + len(name) + len(value.value) for each in results for name, value in each.keys or ()])


@attrs.frozen
class ResultEncoder:
    """Converts the results of one transaction to JSON.

    :param reader: reads a store that has applied the transaction's changes.
    :param seq: the transaction's log entry.
    :param revision: the store's revision after the transaction.
    """

    _results: Sequence[OpResult]
    _reader: KvReader
    _seq: int
    _revision: int

    def objects(self) -> Steps[list[dict[str, Any]]]:
        """Return the results as JSON objects."""
        found = []
        for result, document in zip(self._results, self._documents(), strict=True):
            found.append(document)
            if len(result.keys or ()) >= KEYS_AT_ONCE:
                yield
        return found

    def chunks(self, document: dict[str, Any]) -> Iterator[bytes]:
        """Yield the JSON text of ``document`` with the added field ``results``, one result at a time."""
        yield msgspec.json.encode(document)[:-1] + b',"results":['
        for number, encoded in enumerate(map(msgspec.json.encode, self._documents())):
            yield (b"," if number else b"") + encoded
        yield b"]}\n"

    def _documents(self) -> Iterator[dict[str, Any]]:
        last_puts = {each.step.key: each for each in self._results if isinstance(each.step, PutOp)}
        for result in self._results:
            operation = result.step
            if isinstance(operation, PutOp):
                version = overwritten_version(self._seq)
                if last_puts[operation.key] is result:
                    version = self._reader.version_of_put(operation.key, self._seq, self._revision)
                yield {**bytes_field("key", operation.key), "version": version}
            elif isinstance(operation, RangeOp):
                yield self._read(operation, result)
            else:
                yield {"deleted": result.count}

    def _read(self, operation: RangeOp, result: OpResult) -> dict[str, Any]:
        if result.keys is None:
            return {"forgotten": True}
        documents = [key_json(name, value, self._reader.version_of) for name, value in result.keys]
        if (operation.key, operation.end) == range_of(operation.key):
            return documents[0] if documents else {**bytes_field("key", operation.key), "version": 0}
        return {"items": documents, "more": result.has_more}
