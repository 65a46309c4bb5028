"""The rows in which a snapshot stores users, roles and invitations."""

from collections.abc import Mapping
from typing import Final

import msgspec

#: Only a restore writes these rows, and the restored cluster has feature level 12 or higher.
ETCD_AUTH: Final = "etcd authentication"
ETCD_ACCESS: Final = "etcd access"


class AccountRow(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot row of a user, a role or an invitation.

    A user's row sets ``roles``, ``password`` and ``tokens``. A role's row sets ``permissions``. A role that may
    run actions or announce absences has a further row for each, which lists the actions or members in ``roles``. An
    invitation is encoded in ``password``, because stored snapshots and their checksums have no other field.

    A revoked key's row has its note in ``roles``. A node's session keys, a user's logouts and the time of a user's
    removal are encoded in ``password``.
    """

    roles: tuple[str, ...] = ()
    password: bytes = b""
    tokens: tuple[tuple[bytes, str], ...] = ()
    permissions: tuple[tuple[str, bytes, bytes | None], ...] = ()


def etcd_had_auth(rows: Mapping[str, AccountRow]) -> bool | None:
    """Return whether the etcd from which the data came had authentication enabled, or None if no row records that."""
    return msgspec.msgpack.decode(rows[ETCD_AUTH].password, type=bool) if ETCD_AUTH in rows else None


def kept_etcd_access(rows: Mapping[str, AccountRow]) -> bool:
    """Return whether a row records that the cluster has had etcd's access policy."""
    return ETCD_ACCESS in rows
