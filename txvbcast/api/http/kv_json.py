"""Keys of the key-value store, and changes of them, as JSON objects."""

from __future__ import annotations

from typing import Any

from txvbcast.api.http.parsing import bytes_field
from txvbcast.kv.txn_results import OpResult
from txvbcast.wire.key_names import key_of, range_of
from txvbcast.wire.kv_operations import PutOp, RangeOp
from txvbcast.wire.kv_values import KeyEvent, StoredValue


def held(name: str, value: StoredValue) -> dict[str, Any]:
    """A key and all that is known of it."""
    document = {
        **bytes_field("key", key_of(name)),
        **bytes_field("value", value.value),
        "version": value.version,
        "revision": value.modified or value.version,
        "create_revision": value.created or value.version,
        "writes": value.count,
    }
    return {**document, "lease": value.lease} if value.lease else document


def changed(change: KeyEvent) -> dict[str, Any]:
    """A key and what it holds since the change; version 0: it is not there any more."""
    if change.after.count:
        return held(change.name, change.after)
    return {**bytes_field("key", key_of(change.name)), "version": 0, "revision": change.after.modified}


def done(result: OpResult, seq: int) -> dict[str, Any]:
    """What came of a step of the transaction in the entry ``seq``."""
    step = result.step
    if isinstance(step, PutOp):
        return {**bytes_field("key", step.key), "version": seq}
    if not isinstance(step, RangeOp):
        return {"deleted": result.count}
    if result.keys is None:
        return {"forgotten": True}
    documents = [held(name, value) for name, value in result.keys]
    if (step.key, step.end) == range_of(step.key):
        return documents[0] if documents else {**bytes_field("key", step.key), "version": 0}
    return {"items": documents, "more": result.has_more}
