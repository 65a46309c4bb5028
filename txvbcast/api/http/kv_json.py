"""Convert keys, key events and operation results to JSON objects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from txvbcast.api.http.parsing import bytes_field
from txvbcast.kv.reader import OpResult
from txvbcast.kv.service import KEYS_AT_ONCE
from txvbcast.runtime.steps import Steps
from txvbcast.wire.key_names import key_of, range_of
from txvbcast.wire.kv_operations import PutOp, RangeOp
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: The approximate size of a key's JSON object, without the key and the value.
KEY_BYTES: Final = 100
#: The results of a transaction are encoded one at a time if they are larger than this together.
RESULTS_BYTES_MAX: Final = 16 << 20


def key_json(name: str, value: StoredValue) -> dict[str, Any]:
    """Return a key, its value and its metadata as a JSON object."""
    document = {
        **bytes_field("key", key_of(name)),
        **bytes_field("value", value.value),
        "version": value.seq,
        "revision": value.mod_revision,
        "create_revision": value.create_revision,
        "writes": value.writes,
    }
    return {**document, "lease": value.lease} if value.lease else document


def key_event_json(change: KeyEvent) -> dict[str, Any]:
    """Return a key's state after a key event as a JSON object.  Version 0 means that the key was deleted."""
    if change.after.writes:
        return key_json(change.name, change.after)
    return {**bytes_field("key", key_of(change.name)), "version": 0, "revision": change.after.modified}


def size_of_results(results: Iterable[OpResult]) -> int:
    """Estimate the size in bytes of a transaction's results in JSON."""
    return sum([KEY_BYTES + len(name) + len(value.value) for each in results for name, value in each.keys or ()])


def results_json(results: Iterable[OpResult], seq: int) -> Steps[list[dict[str, Any]]]:
    """Return the results of the transaction at ``seq`` as JSON objects."""
    found = []
    for result in results:
        found.append(op_result_json(result, seq))
        if len(result.keys or ()) >= KEYS_AT_ONCE:
            yield
    return found


def encode_results(document: dict[str, Any], results: Iterable[OpResult], seq: int) -> Iterator[bytes]:
    """Yield the JSON text of ``document`` with the added field ``results``, one result at a time."""
    yield msgspec.json.encode(document)[:-1] + b',"results":['
    for number, result in enumerate(results):
        yield (b"," if number else b"") + msgspec.json.encode(op_result_json(result, seq))
    yield b"]}\n"


def op_result_json(result: OpResult, seq: int) -> dict[str, Any]:
    """Return the result of an operation in the transaction at ``seq`` as a JSON object."""
    operation = result.step
    if isinstance(operation, PutOp):
        return {**bytes_field("key", operation.key), "version": seq}
    if not isinstance(operation, RangeOp):
        return {"deleted": result.count}
    if result.keys is None:
        return {"forgotten": True}
    documents = [key_json(name, value) for name, value in result.keys]
    if (operation.key, operation.end) == range_of(operation.key):
        return documents[0] if documents else {**bytes_field("key", operation.key), "version": 0}
    return {"items": documents, "more": result.has_more}
