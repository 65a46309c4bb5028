"""The HTTP requests with which the commands read a lock's keys, and their responses."""

from itertools import batched
from typing import Any

from txvbcast.admin_client.http_client import Api
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import field_bytes
from txvbcast.client.kv_results import KeyInfo
from txvbcast.client.lock_steps import LockQueueStep, contenders_among, is_contender
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import OPERATIONS_MAX


def queue_transaction(step: LockQueueStep) -> dict[str, Any]:
    """Return the body of the transaction for ``step``. Its last result is the first page of the keys."""
    claim, condition, prefix = step.joining, step.only_if, f"{step.name}/"
    listing = {"list": prefix}
    if claim is None:
        return {"then": [listing]}
    body = {"then": [{"put": claim.key, "value": claim.holder, "lease": claim.lease}, listing]}
    if condition is None:
        return body
    compare = {"prefix": prefix, "relation": condition.relation, condition.attribute: condition.operand}
    return {"if": [compare], **body, "else": [listing]}


def find_contenders(name: str, timeout_s: float, api: Api) -> tuple[KeyInfo, ...]:
    """Return the contenders for a lock whose name has more keys than a transaction lists, oldest first.

    Only the listing without revisions is complete, so the contenders in it are read again. That can miss a newcomer,
    but none that is older than a contender which was found.
    """
    query = {"timeout_ms": to_ms(timeout_s)}
    listed = api.get("/v1/kv", {**query, "prefix": f"{name}/", "keys_only": 1, "binary_keys": 1}, timeout_s)
    found, keys = [], []
    for item in sorted(listed.objects("items"), key=lambda each: each["version"]):
        if is_contender(name, key := _key(item), item.get("lease", 0)):
            if "key" in item and len(key) <= KEY_CHARS_MAX:
                keys.append(key)
            else:  # only the etcd API can name this key, so it counts as the oldest
                found.append(KeyInfo(key, b"", item["version"], 0, 0, 0, item["lease"]))
    for batch in batched(keys, OPERATIONS_MAX, strict=False):
        read = api.send("POST", "/v1/kv", query, {"then": [{"get": key} for key in batch]}, timeout_s, changes=False)
        found += map(key_info, read.objects("results"))
    return contenders_among(name, found)


def key_info(item: Any) -> KeyInfo:
    """Convert a key's JSON object. The numbers of a missing or deleted key are 0."""
    numbers = (item.get(name, 0) for name in ("revision", "create_revision", "writes", "lease"))
    return KeyInfo(_key(item), field_bytes(item, "value"), item["version"], *numbers)


def _key(item: Any) -> str:
    return field_bytes(item, "key").decode(errors="surrogateescape")
