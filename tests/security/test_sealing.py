"""Tests of sealed datagrams."""

import os
from collections.abc import Sequence

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.errors import LocalProtocolError, RemoteProtocolError
from txvbcast.security import sealing
from txvbcast.security.sealing import HEADER_BYTES, KEYS_MAX, OVERHEAD_BYTES, SEALED_BYTES_MAX, WINDOW, Seals
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX

SMALL_WINDOW = 8


def linked(one: Seals, other: Seals, material: bytes | None = None) -> None:
    """Install the keys of a new link that node 1 dialled to node 2."""
    material = material or os.urandom(32)
    one.renew(2, material, dialled=True)
    other.renew(1, material, dialled=False)


class TwoNodesCase(unittest.TestCase):
    """Base class with a link between node 1, which sends, and node 2, which receives."""

    def setUp(self) -> None:
        self.one, self.two = Seals(), Seals()
        linked(self.one, self.two)

    def open_error(self, datagram: bytes) -> str:
        return str(self.assertRaises(RemoteProtocolError, self.two.open, datagram))

    def seal(self) -> bytes:
        return self.one.seal(2, b"hello")


class SealsTests(TwoNodesCase):
    """Sealing and opening datagrams on one link."""

    def test_datagrams_open_in_both_directions(self) -> None:
        self.assertEqual(self.two.open(self.one.seal(2, b"hello")), (1, b"hello"))
        self.assertEqual(self.one.open(self.two.seal(1, b"hello")), (2, b"hello"))

    def test_sealing_adds_a_fixed_overhead_up_to_the_size_limit(self) -> None:
        self.assertEqual(len(self.one.seal(2, b"x" * 100)), 100 + OVERHEAD_BYTES)
        longest = self.one.seal(2, b"x" * DATAGRAM_BYTES_MAX)
        self.assertEqual((len(longest), self.two.open(longest)[0]), (SEALED_BYTES_MAX, 1))
        self.assertIn(f"expected 33 to {SEALED_BYTES_MAX}", self.open_error(longest + b"x"))

    def test_third_party_cannot_read_a_message(self) -> None:
        self.assertNotIn(b"secret", self.one.seal(2, b"secret"))
        self.assertIn(
            "belongs to no current link", str(self.assertRaises(RemoteProtocolError, Seals().open, self.seal()))
        )

    def test_datagram_reflected_to_its_sender_is_rejected(self) -> None:
        self.assertRaises(RemoteProtocolError, self.one.open, self.seal())

    def test_replayed_datagram_is_rejected(self) -> None:
        datagram = self.seal()
        self.two.open(datagram)
        self.assertEqual(
            self.open_error(datagram), "datagram from node 1 is a replay or is older than the replay window"
        )

    def test_reordered_datagrams_are_accepted_only_within_the_window(self) -> None:
        datagrams = [self.seal() for _ in range(WINDOW + 1)]
        self.two.open(datagrams[-1])
        self.assertIn("older than the replay window", self.open_error(datagrams[0]))
        for datagram in reversed(datagrams[1:-1]):
            self.two.open(datagram)

    def test_forged_datagram_does_not_move_the_replay_window(self) -> None:
        datagram = self.seal()
        forged = datagram[: HEADER_BYTES - 8] + b"\xff" * 8 + datagram[HEADER_BYTES:]
        self.assertEqual(
            self.open_error(forged), "datagram from node 1 failed authentication: it was altered or forged"
        )
        self.two.open(datagram)

    def test_rolled_back_vm_is_treated_as_replaying_until_a_new_link(self) -> None:
        material = os.urandom(32)
        linked(self.one, self.two, material)
        self.two.open(self.seal())
        self.one = Seals()
        self.one.renew(2, material, dialled=True)
        self.assertIn("is a replay", self.open_error(self.seal()))
        linked(self.one, self.two)
        self.two.open(self.seal())

    def test_sealing_before_the_first_link_fails(self) -> None:
        error = self.assertRaises(LocalProtocolError, self.one.seal, 3, b"hello")
        self.assertIn("cannot seal a datagram to node 3: no link has been established", str(error))


class RenewalTests(TwoNodesCase):
    """Key changes when a new link replaces the previous one."""

    def test_previous_key_is_valid_until_the_new_key_is_first_used(self) -> None:
        before = [self.seal() for _ in range(3)]
        linked(self.one, self.two)
        self.two.open(before[0])
        self.two.open(self.seal())
        self.assertIn("belongs to no current link", self.open_error(before[1]))

    def test_datagrams_open_while_only_the_receiver_has_the_new_key(self) -> None:
        material = os.urandom(32)
        self.two.renew(1, material, dialled=False)
        self.two.open(self.seal())
        self.one.renew(2, material, dialled=True)
        self.two.open(self.seal())

    def test_only_the_latest_keys_are_kept_when_links_carry_no_datagrams(self) -> None:
        datagrams = []
        for _ in range(KEYS_MAX + 1):
            linked(self.one, self.two)
            datagrams.append(self.seal())
        self.assertIn("belongs to no current link", self.open_error(datagrams[0]))
        for datagram in datagrams[1:]:
            self.two.open(datagram)

    def test_each_datagram_is_attributed_to_its_own_peer(self) -> None:
        three = Seals()
        material = os.urandom(32)
        self.two.renew(3, material, dialled=False)
        three.renew(2, material, dialled=True)
        self.assertEqual(self.two.open(three.seal(2, b"hello")), (3, b"hello"))
        self.assertEqual(self.two.open(self.seal()), (1, b"hello"))

    def test_forgotten_peer_has_no_keys(self) -> None:
        datagram = self.seal()
        self.two.forget(1)
        self.two.forget(1)
        self.assertIn("belongs to no current link", self.open_error(datagram))
        self.assertRaises(LocalProtocolError, self.two.seal, 1, b"hello")

    def test_forgetting_earlier_links_keeps_only_the_latest_keys(self) -> None:
        earlier = self.seal()
        linked(self.one, self.two, os.urandom(32))
        self.two.forget_earlier(1)
        self.assertIn("belongs to no current link", self.open_error(earlier))
        self.assertEqual(self.two.open(self.seal())[0], 1)

    def test_installing_the_same_keys_twice_fails(self) -> None:
        material = os.urandom(32)
        linked(self.one, self.two, material)
        self.assertRaises(LocalProtocolError, self.two.renew, 1, material, dialled=False)


class ArbitraryInputTests(unittest.TestCase):
    """For any input, ``open`` raises an error or returns a message that was really sent, at most once."""

    @given(st.binary(max_size=100) | st.binary(max_size=100).map(lambda rest: b"VS" + rest))
    @examples()
    def test_garbage_is_rejected(self, datagram: bytes) -> None:
        two = Seals()
        linked(Seals(), two)
        self.assertRaises(RemoteProtocolError, two.open, datagram)

    @given(st.binary(min_size=1, max_size=50), st.data())
    @examples()
    def test_corrupt_datagram_is_rejected(self, message: bytes, data: st.DataObject) -> None:
        one, two = Seals(), Seals()
        linked(one, two)
        datagram = one.seal(2, message)
        offset = data.draw(st.integers(0, len(datagram) - 1))
        bit = 1 << data.draw(st.integers(0, 7))
        flipped = datagram[:offset] + bytes([datagram[offset] ^ bit]) + datagram[offset + 1 :]
        for corrupt in (flipped, datagram[:offset], datagram + b"\0", datagram[1:]):
            self.assertRaises(RemoteProtocolError, two.open, corrupt)
        self.assertEqual(two.open(datagram), (1, message))

    @given(st.lists(st.integers(0, 3 * SMALL_WINDOW), max_size=40))
    @examples()
    def test_replay_window_matches_a_set_based_model(self, numbers: Sequence[int]) -> None:
        self.patch(sealing, "WINDOW", SMALL_WINDOW)
        self.patch(sealing, "_SEEN_MASK", (1 << SMALL_WINDOW) - 1)
        one, two = Seals(), Seals()
        linked(one, two)
        datagrams = [one.seal(2, b"%d" % number) for number in range(3 * SMALL_WINDOW + 1)]
        received: set[int] = set()
        for number in numbers:
            is_new = number not in received and number > max(received, default=-1) - SMALL_WINDOW
            if is_new:
                self.assertEqual(two.open(datagrams[number]), (1, b"%d" % number))
                received.add(number)
            else:
                self.assertRaises(RemoteProtocolError, two.open, datagrams[number])
