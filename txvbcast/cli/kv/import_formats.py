"""Decode one entry of an import file, in the JSON of ``vbcast kv export``, etcd or Consul."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from txvbcast.cli.kv.jsonl import shown
from txvbcast.wire.kv import KEY_CHARS_MAX

_ETCD_REVISIONS: Final = frozenset({"mod_revision", "create_revision", "modRevision", "createRevision"})


class Entry(NamedTuple):
    """A key and its value, and whether the source has metadata for the key that an import drops."""

    key: str
    value: bytes
    has_lease: bool = False
    has_flags: bool = False


class UnsupportedKey(ValueError):
    """An entry is certainly etcd's, but the HTTP API cannot address its key."""


def entry_of(document: Any, form: str | None) -> Entry:
    """Decode a JSON object in the format ``form``, or in the format that its fields indicate.

    :raises ValueError: if the object is not a valid entry.
    """
    if not isinstance(document, dict):
        raise ValueError(f"expected a JSON object, got {shown(document)}")
    return _DECODERS[form or _form_of(document)](document)


def etcd_entry(key: bytes, value: bytes, lease: object, is_certain: bool = True) -> Entry:
    """Convert a key of etcd.

    :param is_certain: False if the entry may be plain text that only looks like base64.
    :raises ValueError: if the HTTP API cannot address the key.
    """
    text = key.decode(errors="replace")
    if text.encode() != key or len(text) > KEY_CHARS_MAX:
        raise (UnsupportedKey if is_certain else ValueError)(
            f"etcd key {shown(text)} is binary or longer than {KEY_CHARS_MAX} characters; "
            "move such keys with 'etcdctl snapshot save' and 'vbcast restore', "
            "or use --format vbcast if this is plain text"
        )
    return Entry(text, value, has_lease=lease not in (None, 0, "0"))


def _form_of(document: Mapping[str, Any]) -> str:
    if "value_b64" in document or "revision" in document:  # txvbcast's own JSON can also have "create_revision"
        return "vbcast"
    if document.keys() & _ETCD_REVISIONS:
        return "etcd"
    return "consul" if "Flags" in document or "flags" in document and "version" not in document else "vbcast"


def _from_vbcast(document: Mapping[str, Any]) -> Entry:
    """Decode a text or base64 value. A null field counts as absent, since many tools write it that way."""
    key = _string(document, "key")
    if (document.get("value") is None) == (document.get("value_b64") is None):
        raise ValueError('expected exactly one of "value" (text) and "value_b64" (base64)')
    if document.get("value") is None:
        return Entry(key, _base64(document, "value_b64"))
    try:
        return Entry(key, _string(document, "value").encode())
    except UnicodeEncodeError as error:
        raise ValueError(
            f'"value" is not valid Unicode: character {error.start + 1} is half a surrogate pair'
        ) from None


def _from_etcd(document: Mapping[str, Any]) -> Entry:
    """Decode an item of ``etcdctl get -w json``, which omits an empty value."""
    hint = "; etcd encodes keys and values, so if this is plain text, use --format vbcast"
    value = b"" if document.get("value") is None else _base64(document, "value", hint)
    has_both_revisions = len(document.keys() & _ETCD_REVISIONS) > 1
    return etcd_entry(_base64(document, "key", hint), value, document.get("lease"), has_both_revisions)


def _from_consul(document: Mapping[str, Any]) -> Entry:
    """Decode an item of ``consul kv export``, or of Consul's HTTP API, which capitalizes the field names."""
    key, value, flags = ("Key", "Value", "Flags") if "Key" in document else ("key", "value", "flags")
    hint = "; Consul encodes values, so if this is plain text, use --format vbcast"
    content = b"" if document.get(value, "") is None else _base64(document, value, hint)
    return Entry(_string(document, key), content, has_flags=bool(document.get(flags)))


_DECODERS: Final[Mapping[str, Callable[[Mapping[str, Any]], Entry]]] = {
    "vbcast": _from_vbcast,
    "etcd": _from_etcd,
    "consul": _from_consul,
}


def _string(document: Mapping[str, Any], name: str) -> str:
    found = document.get(name)
    if not isinstance(found, str):
        raise ValueError(
            f'"{name}" must be a string, got {shown(found)}' if name in document else f'"{name}" is missing'
        )
    return found


def _base64(document: Mapping[str, Any], name: str, hint: str = "") -> bytes:
    encoded = _string(document, name)
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError as error:
        raise ValueError(f'"{name}" is not base64: {error}{hint}') from None
