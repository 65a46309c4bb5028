"""The disk ID, which lets the cluster distinguish a node's registered disk from a copy or a restored backup of it."""

import json
from collections.abc import Mapping
from pathlib import Path

import attrs

from txvbcast.core.base.membership_table import next_disk_id, renamed
from txvbcast.runtime.machine_id import difference
from txvbcast.runtime.randomness import fresh_bytes
from txvbcast.store.database import FORMAT_WITH_MEMBERS, Meta, read_meta, replace_meta, rewriting
from txvbcast.store.directory import file_fingerprint, untrusted_reason
from txvbcast.wire.messages import (
    NEW_DISK,
)

#: The key among the stored fingerprints that describes a changed machine ID, until the disk has been re-admitted. No
#: current fingerprint has this key, so no version compares it.
_MACHINE_CHANGE = "machine change"


def identify(meta: Meta, file: Mapping[str, str], machine: Mapping[str, str]) -> tuple[Meta, str]:
    """Compare the fingerprints with those of the last start, and assign a new disk ID if the disk may be a copy.

    :param file: the fingerprint of the database file.
    :param machine: the fingerprint of this machine.
    :returns: the updated ``meta``, and why the disk is untrusted, or an empty string if it is trusted.
    """
    known = json.loads(meta.signs)
    reason = untrusted_reason(known, file, machine)
    if reason:
        note = {_MACHINE_CHANGE: change} if (change := difference(known, machine)) else {}
        return _with_fresh_disk_id(meta, {**file, **machine, **note}), reason
    if not meta.was:
        known.pop(_MACHINE_CHANGE, None)
    return attrs.evolve(_distinct_from_backups(meta), signs=json.dumps({**known, **file, **machine})), ""


def machine_change(meta: Meta) -> str:
    """Return the change of a machine ID for which :func:`identify` distrusts the disk, or an empty string."""
    return str(json.loads(meta.signs).get(_MACHINE_CHANGE, ""))


def draw_disk_id(path: Path, machine: Mapping[str, str]) -> Meta:
    """Durably give the database at ``path`` a new disk ID.  Its log and its promises are kept.

    :param machine: the fingerprint of this machine.
    :raises StoreError: the database is corrupt, has a newer format, or cannot be written.
    """
    with rewriting(path) as connection:
        meta = _with_fresh_disk_id(read_meta(connection, path), {**file_fingerprint(path), **machine})
        replace_meta(connection, meta)
    return meta


def fresh_disk_id() -> str:
    """Return a new random disk ID, with the prefix that marks a disk as not yet registered by the cluster."""
    return NEW_DISK + fresh_bytes(16).hex()


def _with_fresh_disk_id(meta: Meta, signs: Mapping[str, str]) -> Meta:
    """Return ``meta`` with a new disk ID.

    The database format number is also increased, so that old txvbcast versions (feature level 1) refuse to open it.
    They would ignore the new ID and vote as if this were the old disk.
    """
    disk_id, was = next_disk_id(meta.disk_id, fresh_bytes(16).hex()), renamed(meta.was, meta.disk_id)
    raised = max(meta.format, FORMAT_WITH_MEMBERS)
    return attrs.evolve(meta, format=raised, disk_id=disk_id, was=was, signs=json.dumps(signs))


def _distinct_from_backups(meta: Meta) -> Meta:
    """Assign a new disk ID if an old txvbcast version (feature level 1) was the last to use this disk.

    Backups made under that version have the same ID as the disk, and could not be told apart from it. The node may
    still vote until the cluster has registered each member's current disk in the log.
    """
    if meta.format >= FORMAT_WITH_MEMBERS or meta.begun == meta.incarnation:
        return meta
    return attrs.evolve(meta, disk_id=fresh_bytes(16).hex(), was=renamed(meta.was, meta.disk_id))
