"""Tests of invitations as replicated state."""

import msgspec
from twisted.trial import unittest

from txvbcast.builtin.users import UsersManager
from txvbcast.interfaces import Tx
from txvbcast.node.managers.row_checksums import row_fields
from txvbcast.security import invitations
from txvbcast.security.users import Users
from txvbcast.wire.account_rows import AccountRow
from txvbcast.wire.limits import NODE_ID_MAX
from txvbcast.wire.messages import LEVEL, Mode, Role
from txvbcast.wire.users import (
    USERS_MANAGER,
    AddInvitation,
    AddPinnedInvitation,
    ClaimInvitation,
    ClaimInvitationAs,
    Command,
    RevokeInvitation,
    encode_command,
)


def digest(number: int) -> bytes:
    return bytes([number]) * 32


class InvitationTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.users = Users()
        self.manager = UsersManager(self.users)
        self.manager.on_level(LEVEL, 1)
        self.by_node = self.users.invitations.by_node

    def apply(self, command: Command) -> None:
        self.manager.commit(Tx(USERS_MANAGER, encode_command(command), Mode.BROADCAST, "1.1.1", 0, 2))

    def invite(self, number: int, node_id: int = 2, is_exact: bool = False, now_s: int = 0) -> int | None:
        """Add an invitation that is valid for 100 seconds. Return its node id, or None if it was not added."""
        self.apply(AddInvitation(node_id, is_exact, Role.MEMBER, digest(number), now_s, now_s + 100))
        found = self.users.invitations.find(digest(number))
        return found and found.node_id

    def test_concurrent_invitations_get_different_ids(self) -> None:
        self.assertEqual([self.invite(1), self.invite(2), self.invite(3, 9), self.invite(4)], [2, 3, 9, 10])
        self.assertEqual([self.invite(5, NODE_ID_MAX), self.invite(6)], [NODE_ID_MAX, None])

    def digests(self) -> dict[int, int]:
        return {node_id: each.digest[0] for node_id, each in self.by_node.items()}

    def test_claim_with_another_id_moves_the_invitation(self) -> None:
        self.invite(1), self.invite(2)
        self.apply(ClaimInvitationAs(digest(1), digest(7), 4))
        self.assertEqual((self.digests(), self.by_node[4].key), ({3: 2, 4: 1}, digest(7)))
        self.apply(ClaimInvitationAs(digest(2), digest(8), 3))
        self.assertEqual((self.digests(), self.by_node[3].key), ({3: 2, 4: 1}, digest(8)))
        changed = {key: row for key, row in self.manager.changed_rows().items() if row is not None}
        self.assertEqual(changed, dict(self.manager.all_rows()))

    def test_claimed_and_pinned_invitations_keep_their_ids(self) -> None:
        self.invite(1), self.invite(2)
        self.apply(ClaimInvitation(digest(2), digest(7)))
        self.apply(AddPinnedInvitation(4, True, Role.MEMBER, digest(3), 0, 100))
        self.manager.restore_rows(dict(self.manager.all_rows()), 2)
        self.by_node = self.users.invitations.by_node
        for number, node_id in ((1, 3), (1, 4), (2, 9), (3, 9)):
            self.apply(ClaimInvitationAs(digest(number), digest(8), node_id))
        self.assertEqual(self.digests(), {2: 1, 3: 2, 4: 3})

    def test_row_of_an_ordinary_invitation_is_that_of_earlier_versions(self) -> None:
        self.invite(1, is_exact=True)
        row = dict(self.manager.all_rows())["invitation 2"]
        self.assertEqual(row.password, msgspec.msgpack.encode([2, "member", digest(1), 100, b"", False]))

    def test_chosen_id_is_free_again_once_its_invitation_has_ended(self) -> None:
        self.invite(1)
        self.assertIsNone(self.invite(2, is_exact=True, now_s=99))
        self.assertEqual(self.invite(3, is_exact=True, now_s=100), 2)
        self.apply(RevokeInvitation(digest(3)))
        self.assertEqual(self.invite(4, is_exact=True, now_s=100), 2)

    def test_first_key_keeps_the_invitation(self) -> None:
        self.invite(1)
        self.apply(ClaimInvitation(digest(1), digest(7)))
        self.apply(ClaimInvitation(digest(1), digest(8)))
        self.assertEqual(self.by_node[2].key, digest(7))

    def test_revoked_or_unknown_invitation_cannot_be_claimed(self) -> None:
        self.invite(1)
        self.apply(RevokeInvitation(digest(1)))
        for number in (1, 2):
            self.apply(ClaimInvitation(digest(number), digest(7)))
        self.assertEqual([each.key for each in self.by_node.values()], [b""])

    def test_full_table_replaces_only_an_invitation_that_has_ended(self) -> None:
        self.patch(invitations, "INVITATIONS_MAX", 2)
        self.assertEqual([self.invite(1), self.invite(2, now_s=50), self.invite(3, now_s=50)], [2, 3, None])
        self.manager.changed_rows()
        self.assertEqual(self.invite(4, now_s=100), 4)
        self.assertEqual(list(self.by_node), [3, 4])
        self.assertIsNone(self.manager.changed_rows()["invitation 2"])

    def test_recovery_revokes_all_invitations_and_keeps_their_ids_taken(self) -> None:
        """A token that was used or revoked after a backup must not work again after the restore."""
        self.invite(1)
        self.manager.changed_rows()
        self.manager.jump_revision(10**9, 3)
        self.assertTrue(self.by_node[2].is_revoked)
        self.assertEqual(list(self.manager.changed_rows()), ["invitation 2"])
        self.assertEqual(self.invite(2), 3)

    def test_snapshot_restores_the_invitations(self) -> None:
        self.invite(1)
        self.invite(2)
        self.apply(ClaimInvitation(digest(1), digest(7)))
        rows = self.manager.changed_rows()
        self.assertEqual(rows, dict(self.manager.all_rows()))
        before = dict(self.by_node)
        self.invite(3)
        self.manager.restore_rows(msgspec.msgpack.decode(msgspec.msgpack.encode(rows), type=dict[str, AccountRow]), 5)
        self.assertEqual(self.users.invitations.by_node, before)

    def test_row_layout_is_that_of_earlier_releases(self) -> None:
        """Nodes compare their checksums only if their layouts are equal."""
        self.assertEqual(row_fields(self.manager), "('roles', 'password', 'tokens', 'permissions')")
