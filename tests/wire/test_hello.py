"""The checks of Hello messages, and their rejection reasons."""

from typing import Any

import msgspec
from twisted.trial import unittest

from tests.wire.samples import HELLO, MEMBERS
from txvbcast.wire.hello import check_hello, difference, members_digest
from txvbcast.wire.messages import Hello, MemberLine

OURS = msgspec.structs.replace(HELLO, node_id=1, incarnation=9, disk_id="d1")
ONE, TWO, THREE = MEMBERS
DIGEST_OF_TWO = "c97fe0380188571b32dc17f6ef0b0cce2f564b00f4ba3befeb28d7bf9e089bdc"


def hello(members: tuple[MemberLine, ...] | None = None, **changes: Any) -> Hello:
    """Return node 2's Hello with the given changes and a matching digest."""
    lines = MEMBERS if members is None else members
    return msgspec.structs.replace(HELLO, **({"members": lines, "members_digest": members_digest(lines)} | changes))


class DigestTests(unittest.TestCase):
    """The digest of a member list."""

    def test_digest_matches_documented_example(self) -> None:
        lines = (MemberLine(1, "a", "127.0.0.1:8410"), MemberLine(2, "b", "127.0.0.1:8420"))
        self.assertEqual(members_digest(lines), DIGEST_OF_TWO)

    def test_digest_ignores_member_order(self) -> None:
        self.assertEqual(members_digest(MEMBERS[::-1]), members_digest(MEMBERS))

    def test_digest_depends_on_every_field_and_boundary(self) -> None:
        lists = [
            MEMBERS,
            (),
            (ONE, TWO),
            (ONE, TWO, THREE, THREE),
            (ONE, TWO, msgspec.structs.replace(THREE, id=4)),
            (ONE, TWO, msgspec.structs.replace(THREE, name="d")),
            (ONE, TWO, msgspec.structs.replace(THREE, peer="c.example:8431")),
            (ONE, TWO, msgspec.structs.replace(THREE, name="cc", peer=".example:8430")),
        ]
        self.assertEqual(len({members_digest(lines) for lines in lists}), len(lists))


class DifferenceTests(unittest.TestCase):
    """The description of the first difference between two member lists."""

    def test_equal_lists_in_any_order_have_no_difference(self) -> None:
        self.assertIsNone(difference(MEMBERS, MEMBERS[::-1]))
        self.assertIsNone(difference((), ()))

    def test_changed_name_or_address_is_reported_for_lowest_id(self) -> None:
        other_name = msgspec.structs.replace(TWO, name="x")
        other_peer = msgspec.structs.replace(THREE, peer="d.example:8430")
        self.assertEqual(
            difference(MEMBERS, (other_peer, other_name, ONE)), "member 2 is named 'bé' here but 'x' there"
        )
        self.assertEqual(
            difference(MEMBERS, (ONE, TWO, other_peer), "at A", "at B"),
            "member 3 has the peer address 'c.example:8430' at A but 'd.example:8430' at B",
        )

    def test_member_missing_on_either_side_is_reported(self) -> None:
        for line in MEMBERS:
            rest = tuple(other for other in MEMBERS if other != line)
            text = f"member {line.id} ('{line.name}', '{line.peer}') is listed"
            self.assertEqual(difference(MEMBERS, rest), f"{text} here but not there")
            self.assertEqual(difference(rest, MEMBERS), f"{text} there but not here")
        self.assertIn("member 1 ", difference(MEMBERS, ()) or "")
        self.assertIn("member 1 ", difference((), MEMBERS) or "")

    def test_duplicate_member_is_a_difference(self) -> None:
        self.assertIn("member 2 ", difference(MEMBERS, (ONE, TWO, TWO, THREE)) or "")
        self.assertIn("member 3 ", difference(MEMBERS, (ONE, TWO, THREE, THREE)) or "")

    def test_peer_names_are_truncated_and_escaped(self) -> None:
        text = difference(MEMBERS, (msgspec.structs.replace(ONE, name="\x1b[2J\n" + "x" * 10_000),)) or ""
        self.assertLess(len(text), 300)
        self.assertTrue(text.isprintable())


class CheckTests(unittest.TestCase):
    """The compatibility of two Hello messages."""

    def assert_rejected(self, theirs: Hello, *words: str, ours: Hello = OURS) -> None:
        """Assert that the link is rejected with a reason that contains ``words``."""
        reason = check_hello(ours, theirs)
        self.assertIsNotNone(reason)
        for word in words:
            self.assertIn(word, reason or "")

    def test_nodes_of_one_cluster_are_accepted(self) -> None:
        self.assertIsNone(check_hello(OURS, HELLO))
        self.assertIsNone(check_hello(HELLO, OURS))
        self.assertIsNone(check_hello(OURS, hello(MEMBERS[::-1])))

    def test_other_cluster_id_or_name_is_rejected(self) -> None:
        self.assert_rejected(
            hello(cluster_id="other"), "the cluster id differs: '6f1d2c1e-demo' at node 1, 'other' at node 2"
        )
        self.assert_rejected(hello(cluster_name="prod"), "the cluster name differs: 'demo' at node 1, 'prod' at node 2")

    def test_own_or_unknown_node_id_is_rejected(self) -> None:
        self.assert_rejected(hello(node_id=1), "both sides claim to be node 1")
        self.assert_rejected(hello(node_id=4), "node 4 is not in the member list of node 1")

    def test_version_ranges_must_overlap(self) -> None:
        ours = msgspec.structs.replace(OURS, version_min=2, version_max=4)
        for low, high in ((1, 2), (4, 9), (3, 3), (1, 9)):
            self.assertIsNone(check_hello(ours, hello(version_min=low, version_max=high)))
        for low, high in ((1, 1), (5, 9), (9, 1)):
            self.assert_rejected(
                hello(version_min=low, version_max=high),
                "no common protocol version: node 1 supports 2 to 4",
                f"node 2 supports {low} to {high}",
                ours=ours,
            )

    def test_wrong_digest_is_rejected(self) -> None:
        self.assert_rejected(hello(members_digest="0" * 64), "node 2 does not match its digest")

    def test_both_sides_report_same_differing_member(self) -> None:
        theirs = hello((ONE, TWO, msgspec.structs.replace(THREE, peer="c.example:9")))
        text = "the member lists differ: member 3 has the peer address"
        self.assert_rejected(theirs, f"{text} 'c.example:8430' at node 1 but 'c.example:9' at node 2")
        self.assert_rejected(OURS, f"{text} 'c.example:9' at node 2 but 'c.example:8430' at node 1", ours=theirs)
        self.assert_rejected(
            hello((TWO, THREE)), "member 1 ('a', '127.0.0.1:8410') is listed at node 1 but not at node 2"
        )
