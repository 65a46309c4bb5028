"""Read the fields of a node's status that older versions do not report."""

from __future__ import annotations

from typing import Any


def kv_stores(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the key-value stores in a node's status. Older versions report none."""
    found = document.get("kv_stores")
    return [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []
