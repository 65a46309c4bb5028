"""The names of the buckets in etcd's database, and the encoding of their keys."""

import struct
from typing import Final

#: One ``KeyValue`` message for each retained write or deletion, by revision.
KEYS: Final = b"key"
#: ``Lease`` messages by lease ID, and ``User`` and ``Role`` messages by name.
LEASES: Final = b"lease"
USERS: Final = b"authUsers"
ROLES: Final = b"authRoles"
ALARMS: Final = b"alarm"
AUTH: Final = b"auth"
META: Final = b"meta"
MEMBERS: Final = b"members"
ALL: Final = (KEYS, LEASES, USERS, ROLES, ALARMS, AUTH, META, b"cluster", MEMBERS, b"members_removed")
#: The bucket in which txvbcast records revoked keys, removed users and removed members. etcd ignores it.
WITHDRAWN: Final = b"txvbcastWithdrawn"

#: The key in ``AUTH`` whose value is the byte 1 while authentication is enabled.
AUTH_ENABLED: Final = b"authEnabled"
#: The keys in ``META`` that hold the revisions of the last finished and the last requested compaction.
COMPACTIONS: Final = (b"finishedCompactRev", b"scheduledCompactRev")
#: The key in ``META`` with which txvbcast records whether the etcd that it replaced had authentication enabled.
HAD_AUTH: Final = b"txvbcastHadAuth"
#: The key in ``META`` that is present if the cluster had etcd's access policy, which confines the passwords.
KEPT_ACCESS: Final = b"txvbcastKeptAccess"

#: A revision: its number, an underscore, and the position of one change within it.
REVISION: Final = struct.Struct(">QcQ")
#: The suffix of a revision that deletes its key.
TOMBSTONE: Final = b"t"
LEASE_ID: Final = struct.Struct(">q")
#: etcd's limit for the TTL of a lease.
TTL_S_MAX: Final = 9_000_000_000

#: A file has a SHA-256 at its end if that many bytes follow its last whole sector.
SECTOR_BYTES: Final = 512
DIGEST_BYTES: Final = 32


def revision_key(revision: int, position: int = 0) -> bytes:
    """Encode a revision, and a change's position within it, as a key of etcd's database."""
    return REVISION.pack(revision, b"_", position)
