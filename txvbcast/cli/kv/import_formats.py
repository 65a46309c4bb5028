"""Decode one entry of an import file, in the JSON of ``vbcast kv export``, etcd or Consul."""

import base64
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from txvbcast.cli.kv.jsonl import EXPORT_END, EXPORT_START, shown

#: The advice for a file that more than one format could have.
CHOOSE_FORMAT: Final = "specify --format vbcast if it is text, or --format etcd or --format consul if it is base64"

#: The fields that only one format has. Both txvbcast and etcd have "version", "create_revision" and "lease".
_OWN_FIELDS: Final = frozenset({"key_b64", "value_b64", "writes", EXPORT_START, EXPORT_END})
_ETCD_FIELDS: Final = frozenset({"mod_revision", "modRevision", "createRevision"})


class Entry(NamedTuple):
    """A key and its value, with the facts from which an import learns whether it would lose something.

    :ivar may_lack_value: whether this is an entry of etcd without a value, which is either empty or was left out.
    :ivar may_be_etcd: whether this entry was read as text, but its key and value are also valid base64.
    :ivar suggests_etcd: whether its key is also padded or decodes to text, which is unlikely to be a coincidence.
    :ivar starts_export: whether this is the first line of an export that marks both its ends.
    :ivar ends_export: whether this is the last line of such an export.
    """

    key: bytes
    value: bytes
    has_lease: bool = False
    has_flags: bool = False
    may_lack_value: bool = False
    may_be_etcd: bool = False
    suggests_etcd: bool = False
    starts_export: bool = False
    ends_export: bool = False


def entry_of(document: Any, form: str | None) -> Entry:
    """Decode a JSON object in the format ``form``, or in the format that its fields indicate.

    :raises ValueError: if the object is not a valid entry, or nothing shows whether it is text or base64.
    """
    if not isinstance(document, dict):
        raise ValueError(f"expected a JSON object, got {shown(document)}")
    if form := form or _form_of(document):
        return _DECODERS[form](document)
    entry = _from_vbcast(document)
    is_value_base64, key = _decoded(document["value"]) is not None, _decoded(document["key"])
    may_be_etcd = is_value_base64 and key is not None
    suggests_etcd = is_value_base64 and key is not None and (_is_text(key) or entry.key.endswith(b"="))
    if "version" in document and "create_revision" not in document:  # as in every export
        return entry._replace(may_be_etcd=may_be_etcd, suggests_etcd=suggests_etcd)
    if suggests_etcd or (is_value_base64 and entry.value.strip()):
        raise ValueError(
            f"cannot tell whether {shown(document['value'] or document['key'])} is encoded; {CHOOSE_FORMAT}"
        )
    return entry


def _form_of(document: Mapping[str, Any]) -> str | None:
    if document.keys() & _OWN_FIELDS:
        return "vbcast"
    if document.keys() & _ETCD_FIELDS:
        return "etcd"
    return "consul" if "Flags" in document or "flags" in document and "version" not in document else None


def _from_vbcast(document: Mapping[str, Any]) -> Entry:
    return Entry(
        _text_or_base64(document, "key"),
        _text_or_base64(document, "value"),
        has_lease=_is_set(document, "lease"),
        starts_export=document.get(EXPORT_START) is True,
        ends_export=document.get(EXPORT_END) is True,
    )


def _from_etcd(document: Mapping[str, Any]) -> Entry:
    """Decode an item of ``etcdctl get -w json``, which omits an empty value."""
    hint = "; etcd encodes keys and values, so if this is plain text, use --format vbcast"
    value = b"" if document.get("value") is None else _base64(document, "value", hint)
    return Entry(_base64(document, "key", hint), value, has_lease=_is_set(document, "lease"), may_lack_value=not value)


def _from_consul(document: Mapping[str, Any]) -> Entry:
    """Decode an item of ``consul kv export``, or of Consul's HTTP API, which capitalizes the field names."""
    key, value, flags = ("Key", "Value", "Flags") if "Key" in document else ("key", "value", "flags")
    hint = "; Consul encodes values, so if this is plain text, use --format vbcast"
    content = b"" if document.get(value, "") is None else _base64(document, value, hint)
    return Entry(_text(document, key), content, _is_set(document, "Session"), _is_set(document, flags))


_DECODERS: Final[Mapping[str, Callable[[Mapping[str, Any]], Entry]]] = {
    "vbcast": _from_vbcast,
    "etcd": _from_etcd,
    "consul": _from_consul,
}


def _is_set(document: Mapping[str, Any], name: str) -> bool:
    return document.get(name) not in (None, 0, "0", "")


def _text_or_base64(document: Mapping[str, Any], name: str) -> bytes:
    """Decode the field ``name`` or ``name_b64``. A null field counts as absent, since many tools write it that way."""
    if (document.get(name) is None) == (document.get(f"{name}_b64") is None):
        raise ValueError(f'expected exactly one of "{name}" (text) and "{name}_b64" (base64)')
    return _base64(document, f"{name}_b64") if document.get(name) is None else _text(document, name)


def _string(document: Mapping[str, Any], name: str) -> str:
    found = document.get(name)
    if not isinstance(found, str):
        raise ValueError(
            f'"{name}" must be a string, got {shown(found)}' if name in document else f'"{name}" is missing'
        )
    return found


def _text(document: Mapping[str, Any], name: str) -> bytes:
    try:
        return _string(document, name).encode()
    except UnicodeEncodeError as error:
        raise ValueError(
            f'"{name}" is not valid Unicode: character {error.start + 1} is half a surrogate pair'
        ) from None


def _base64(document: Mapping[str, Any], name: str, hint: str = "") -> bytes:
    encoded = _string(document, name)
    if (decoded := _decoded(encoded)) is None:
        raise ValueError(f'"{name}" is not base64: {shown(encoded)}{hint}')
    return decoded


def _decoded(encoded: str) -> bytes | None:
    """Decode base64, or return None if it is invalid. Line breaks are ignored, as in etcd and Consul."""
    try:
        return base64.b64decode(encoded.replace("\r", "").replace("\n", ""), validate=True)
    except ValueError:
        return None


def _is_text(data: bytes) -> bool:
    return data.decode(errors="surrogateescape").isprintable()
