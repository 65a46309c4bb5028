"""The table of features, each with the feature level from which on a cluster or a peer has it.

Code compares a level with the constant of the feature that it needs. The constants are plain integers. The descriptions
generate the tables of levels: ``TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_levels``.
"""

from typing import NamedTuple

#: The highest feature level of each release.
RELEASES = {
    "0.1.0": 7,
    "0.2.0": 10,
    "0.3.0": 11,
    "0.4.0": 12,
    "0.5.0": 13,
    "0.6.0": 14,
    "0.7.0": 15,
    "0.8.0": 16,
    "0.9.0": 16,
    "0.10.0": 16,
    "0.11.0": 16,
    "0.12.0": 16,
}


class Feature(NamedTuple):
    """A feature's descriptions in Markdown. A table omits the feature if its description is empty.

    :ivar level: the feature level that adds the feature.
    :ivar wire: what it adds to the protocol, for the changelog. Its links are relative to ``docs/protocol``.
    :ivar store: how it changes a data directory, for the changelog.
    :ivar user: what becomes available to users, for the changelog.
    """

    level: int
    wire: str
    store: str
    user: str


#: All features, in the order of their levels.
FEATURES: list[Feature] = []


def _feature(level: int, *, wire: str = "", store: str = "", user: str = "") -> int:
    """Add a feature to the table, and return its level. A feature for which no code tests needs no constant."""
    FEATURES.append(Feature(level, wire, store, user))
    return level


_feature(
    1,
    wire="flights, standing entries, elections, handovers and absences",
    store="The complete log is stored in the `log` table.",
)

DISK_IDENTITY_LEVEL = _feature(
    2,
    wire="`members` entries, which register disks and levels; the bootstrap entry; "
    "disk IDs that start with `new-`; DOUBT",
    store="The log can contain `members` entries, which register disks. A new database starts at this format.",
    user="disk identity",
)
FORWARD_LEVEL = _feature(2, wire="FORWARD and its responses")
#: Every node responds to a link probe.
PROBE_LEVEL = _feature(2)

SNAPSHOTS_LEVEL = _feature(
    3,
    wire="log compaction, and therefore SNAPSHOT_CHUNK and FETCH_SNAPSHOT",
    store="Snapshots exist, and the log can be compacted.",
    user="compaction",
)

MEMBERS_LEVEL = _feature(
    4,
    wire="names, addresses and roles in `members` entries; `names_members`; CHANGE_MEMBER",
    store="The log records the members' addresses.",
    user="membership changes",
)
SNAPSHOT_CHECKSUMS_LEVEL = _feature(4, wire="`state_sum` in heartbeats")
REVISIONS_LEVEL = _feature(4, user="revisions")
#: Each feature level has the store format with the same number.
MATCHING_FORMAT_LEVEL = _feature(4)

USERS_LEVEL = _feature(
    5, wire="transactions that change users and roles", store="The log records users and roles.", user="users and roles"
)

SEGMENTS_LEVEL = _feature(6, store="New entries are stored in segments, which grow as they are written.")

BRIEF_HISTORY_LEVEL = _feature(
    7,
    wire="snapshots that hold each value of the key history only once",
    store="Snapshots store each value of the key history only once.",
)

HASH_CHAIN_LEVEL = _feature(
    8,
    wire="the hash chain (`parent`, `chain`, `starts_chain` and `log` in HELLO); `given_up`",
    store="The log has a hash chain, `meta` has a checksum over all rows, segments are created at full size, "
    "and the progress file exists.",
    user="the log's [hash chain](docs/design/divergence.md)",
)
_feature(8, wire="`min_revision`", user="[revision jumps](docs/operations/recovery.md#the-revision-jump)")
CORRUPTION_CHECK_LEVEL = _feature(
    8, wire="`check_sum` and `check_sums`", user="[corruption checks](docs/operations/repair.md#corruption-check)"
)
#: Backups have format version 3.
BACKUP_VERSION_3_LEVEL = _feature(8)

KV_LIMITS_LEVEL = _feature(
    9,
    wire="LEASE_DEADLINES; key-value commands for lease checkpoints and for the limits of the store",
    store="The log and the snapshots hold lease checkpoints and the limits of the key-value store.",
    user="the quota, lease checkpoints",
)

ACTIONS_LEVEL = _feature(
    10,
    wire="actions",
    store="The log and the snapshots hold the runs of actions.",
    user="[actions](docs/operations/actions.md)",
)
INVITATIONS_LEVEL = _feature(
    10,
    wire="invitations",
    store="They also hold invitations.",
    user="[invitations](docs/operations/membership.md#invitations)",
)
ADVERTISED_ADDRESSES_LEVEL = _feature(
    10,
    wire="advertised addresses",
    store="They hold advertised addresses.",
    user="advertised addresses of nodes that are down",
)
PEER_ADDRESSES_LEVEL = _feature(10, wire="PEER_ADDRESSES", user="automatic address changes")
LAG_REPORTS_LEVEL = _feature(10, wire="`lags` in heartbeats")
BCRYPT_LEVEL = _feature(10, user="etcd's password hashes")
AUTH_REVISION_LEVEL = _feature(10, user="etcd's `authRevision`")
PRIVATE_RESULTS_LEVEL = _feature(10, user="[private results](docs/reference/security.md#what-limited-users-see)")
#: A node responds to DRAINING.
DRAINING_LEVEL = _feature(10)
#: READ has the sender's epoch, and so serves as its reply to the quorum check.
READ_EPOCH_LEVEL = _feature(10)
#: Backups have format version 4.
BACKUP_VERSION_4_LEVEL = _feature(10)

PEER_SETTINGS_LEVEL = _feature(11, wire="PEER_SETTINGS")
END_CHANGES_LEVEL = _feature(11, wire="END_CHANGES", user="ending a member's own absence through another node")
CONCURRENT_JOINS_LEVEL = _feature(11, wire="`concurrent`", user="concurrent joins")
ANNOUNCE_PERMISSION_LEVEL = _feature(
    11,
    wire="the permission to announce",
    store="The log and the snapshots hold `announce` permissions.",
    user="[the permission to announce](docs/operations/planned-pauses.md#announcing-from-another-machine)",
)
REVOCATION_LEVEL = _feature(
    11,
    wire="revoked keys and logouts",
    store="They hold revoked keys and logouts.",
    user="[revoking keys and logging out](docs/operations/security.md#withdrawing-credentials)",
)
SESSION_KEYS_LEVEL = _feature(11, wire="session keys", store="They hold the public keys that verify sessions.")
STREAMS_LEVEL = _feature(11, wire="`window_bytes`", user="streamed catch-up")
SMALL_JUMP_LEVEL = _feature(
    11,
    wire="`small_jump`",
    store="The log holds small revision jumps.",
    user="the [small revision jump](docs/reference/recovery.md#small-and-large-jumps)",
)
ENTRY_COST_LEVEL = _feature(
    11,
    wire="limits on what one entry may cost the key-value store",
    user="[limits on the cost of a log entry](docs/reference/key-value-limits.md#rejected-commands)",
)
ADDED_MANAGERS_LEVEL = _feature(
    11,
    wire="a command that begins an added store",
    store="The log holds the beginning of added stores. Snapshots record the feature levels, jumps and limits "
    "that an added resource manager needs.",
    user="[adding resource managers](docs/development/resource-managers.md#adding-a-manager-to-a-running-cluster)",
)
STAND_IN_LEVEL = _feature(
    11, wire="an inactive master that stands in", user="the [stand-in master](docs/design/absences.md#stand-in-master)"
)
#: Backups have the restore guard.
RESTORE_GUARD_LEVEL = _feature(11)

FORWARD_SESSIONS_LEVEL = _feature(
    12,
    wire="`forward_session` in labels",
    store="The log and the snapshots hold the sessions that deduplicate forwarded transactions.",
    user="resubmission of forwarded writes that have no request ID",
)
ABSENCE_TRAITS_LEVEL = _feature(
    12,
    wire="the `traits` of absences",
    store="They hold the traits of absences.",
    user="[announcements that take no vote](docs/operations/planned-pauses.md#overlapping-pauses), "
    "the rules for [copies](docs/design/absences.md#copies)",
)
OVERLAPPING_PROXIES_LEVEL = _feature(
    12, wire="overlapping proxy announcements", user="overlapping proxy announcements for one member"
)
LINK_HEALTH_LEVEL = _feature(12, wire="link health")
#: A stand-in master whose disk is behind records its own absence, so that 3PC does not wait for it.
STAND_IN_ABSENCE_LEVEL = _feature(12)

REVERT_DETECTION_LEVEL = _feature(
    13,
    wire="[detection of reverted nodes](reverts.md): `chain` in HEARTBEAT_REPLY, `tentative` and disk families",
)
FLIGHT_NONCE_LEVEL = _feature(
    13, wire="`nonce` in flight IDs", store="Flight IDs have a random part.", user="unique flight IDs after a VM revert"
)
VOTE_RETURN_LEVEL = _feature(
    13,
    wire="the early return of votes",
    store="Snapshots record which votes an absence has taken.",
    user="the early return of votes that an absence took",
)
DISCARDED_VALUES_LEVEL = _feature(
    13,
    wire="key-value compactions that discard values",
    store="Snapshots omit compacted key events.",
    user="[erasing compacted values](docs/development/key-value-store.md#erasing-old-values)",
)
#: A learner remains a learner in a bootstrap entry.
BOOTSTRAP_LEARNERS_LEVEL = _feature(13)
#: A master considers the other members' disks before it announces a stall of its own.
SHARED_STALLS_LEVEL = _feature(13)

STARVATION_LEVEL = _feature(
    14,
    wire="`slow` in HEARTBEAT_REPLY; the handover of a [starved master](handover.md#starved-master)",
    user="the handover of a [starved master](docs/design/slow-machines.md#starved-master)",
)
_feature(14, wire="bootstraps beside [newer logs](elections.md#newer-logs)")

COHORT_LEVEL = _feature(15, wire="the [cohort](replication.md#fencing)", store="Snapshots record `cohort_since`.")
ATTEMPTS_LEVEL = _feature(
    15,
    wire="[ASK_ATTEMPTS, ATTEMPTS](voting.md#resubmissions) and `attempts` in VOTE",
    user="[final vetoes and aborts](docs/protocol/finality.md)",
)
SAFE_EVICTION_LEVEL = _feature(
    15,
    wire="`since` in labels, and the [eviction of results](clients.md#deduplication-limits) without their sessions",
    store="Labels have `since`. Snapshots record forgotten sessions and dropped results.",
    user="safe [eviction of request IDs](docs/protocol/clients.md#deduplication-limits)",
)

SETTLEMENTS_LEVEL = _feature(
    16,
    wire="[settlements](clients.md#settlements)",
    store="The log and the deduplication table hold settlements. The layout is unchanged.",
    user="[settling a request ID](docs/protocol/clients.md#settlements)",
)
