"""The replicated table of invitations, with which new hosts join the cluster.

A command whose condition does not hold changes nothing. The node that submitted it learns the result from the table.
"""

from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from txvbcast.wire.limits import NODE_ID_MAX
from txvbcast.wire.messages import Role
from txvbcast.wire.users import (
    AddInvitation,
    AddPinnedInvitation,
    ClaimInvitation,
    ClaimInvitationAs,
    InvitationCommand,
)

#: Maximum number of stored invitations. When it is reached, a new one replaces an expired or revoked one.
INVITATIONS_MAX: Final = 1000

#: Maximum lifetime of an invitation.
TTL_S_MAX: Final = 30 * 86_400


class Invitation(msgspec.Struct, frozen=True, array_like=True):
    """The permission for one host to join as a particular node.

    :ivar digest: the SHA-256 digest of the token's secret. The secret itself is not stored.
    :ivar expires_s: the Unix time from which the invitation cannot be used.
    :ivar key: the digest of the public key that first used the invitation, or empty if it is unused.
    :ivar is_pinned: whether an operator of a restored cluster has chosen the ID.
    """

    node_id: int
    role: Role
    digest: bytes
    expires_s: int
    key: bytes = b""
    is_revoked: bool = False
    is_pinned: bool = False

    def is_live(self, now_s: float) -> bool:
        """Return whether the invitation is neither revoked nor expired at the Unix time ``now_s``."""
        return not self.is_revoked and now_s < self.expires_s

    def stored(self) -> tuple[object, ...]:
        """Return the fields of the snapshot row. It equals that of earlier versions unless the ID is pinned."""
        return astuple(self) if self.is_pinned else astuple(self)[:-1]


#: Changed invitations by node id. None stands for a deleted one.
Changes = dict[int, Invitation | None]


class Invitations:
    """The cluster's invitations.

    :ivar by_node: the latest invitation for each node id.
    """

    def __init__(self) -> None:
        self.by_node: dict[int, Invitation] = {}

    def find(self, digest: bytes) -> Invitation | None:
        """Return the invitation whose secret has this digest, or None."""
        return next((each for each in self.by_node.values() if each.digest == digest), None)

    def apply(self, command: InvitationCommand) -> Changes:
        """Apply a committed command, and return the invitations that it changed."""
        if isinstance(command, AddInvitation):
            return self._store(self._added(command))
        found = self.find(command.digest)
        if found is None or found.is_revoked:
            return {}
        if isinstance(command, ClaimInvitationAs):
            return self._store(self._claimed_as(found, command))
        if isinstance(command, ClaimInvitation):
            return self._store({} if found.key else {found.node_id: replace(found, key=command.key)})
        return self._store({found.node_id: replace(found, is_revoked=True)})

    def revoke_all(self) -> Changes:
        """Revoke every invitation, and return them."""
        return self._store({node_id: replace(each, is_revoked=True) for node_id, each in self.by_node.items()})

    def _added(self, command: AddInvitation) -> Changes:
        node_id = command.node_id if command.is_exact else max(command.node_id, max(self.by_node, default=0) + 1)
        ended = [each.node_id for each in self.by_node.values() if not each.is_live(command.now_s)]
        added = Invitation(node_id, command.role, command.digest, command.expires_s)
        changes: Changes = {node_id: replace(added, is_pinned=isinstance(command, AddPinnedInvitation))}
        if node_id > NODE_ID_MAX or self.find(command.digest) is not None:
            return {}
        if node_id in self.by_node:
            return changes if node_id in ended else {}
        if len(self.by_node) >= INVITATIONS_MAX:
            return changes | {min(ended): None} if ended else {}
        return changes

    def _claimed_as(self, found: Invitation, command: ClaimInvitationAs) -> Changes:
        if found.key or found.is_pinned or self.by_node.get(command.node_id, found) is not found:
            return {}
        vacated: Changes = {found.node_id: None}
        return vacated | {command.node_id: replace(found, node_id=command.node_id, key=command.key)}

    def _store(self, changes: Changes) -> Changes:
        for node_id, invitation in changes.items():
            if invitation is None:
                del self.by_node[node_id]
            else:
                self.by_node[node_id] = invitation
        return changes
