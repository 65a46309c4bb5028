"""Sealed datagrams."""

from __future__ import annotations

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
    """Node 1, which dialled, and node 2 have a new link."""
    material = material or os.urandom(32)
    one.renew(2, material, dialled=True)
    other.renew(1, material, dialled=False)


class TwoNodes(unittest.TestCase):
    """Node 1, and node 2, which refuses things."""

    def setUp(self) -> None:
        self.one, self.two = Seals(), Seals()
        linked(self.one, self.two)

    def refusal(self, datagram: bytes) -> str:
        return str(self.assertRaises(RemoteProtocolError, self.two.open, datagram))

    def seal(self) -> bytes:
        return self.one.seal(2, b"hello")


class SealsTests(TwoNodes):
    """One link."""

    def test_both_ways(self) -> None:
        self.assertEqual(self.two.open(self.one.seal(2, b"hello")), (1, b"hello"))
        self.assertEqual(self.one.open(self.two.seal(1, b"hello")), (2, b"hello"))

    def test_the_sizes(self) -> None:
        self.assertEqual(len(self.one.seal(2, b"x" * 100)), 100 + OVERHEAD_BYTES)
        longest = self.one.seal(2, b"x" * DATAGRAM_BYTES_MAX)
        self.assertEqual((len(longest), self.two.open(longest)[0]), (SEALED_BYTES_MAX, 1))
        self.assertIn(f"where 33 to {SEALED_BYTES_MAX} are allowed", self.refusal(longest + b"x"))

    def test_a_message_cannot_be_read_by_others(self) -> None:
        self.assertNotIn(b"secret", self.one.seal(2, b"secret"))
        self.assertIn(
            "no key of a present link", str(self.assertRaises(RemoteProtocolError, Seals().open, self.seal()))
        )

    def test_not_its_own(self) -> None:
        """What comes back to its sender says nothing."""
        self.assertRaises(RemoteProtocolError, self.one.open, self.seal())

    def test_replayed(self) -> None:
        datagram = self.seal()
        self.two.open(datagram)
        self.assertEqual(self.refusal(datagram), "a datagram of node 1 came again, or too late to tell")

    def test_out_of_order(self) -> None:
        datagrams = [self.seal() for _ in range(WINDOW + 1)]
        self.two.open(datagrams[-1])
        self.assertIn("too late", self.refusal(datagrams[0]))
        for datagram in reversed(datagrams[1:-1]):
            self.two.open(datagram)

    def test_a_forgery_moves_no_window(self) -> None:
        datagram = self.seal()
        forged = datagram[: HEADER_BYTES - 8] + b"\xff" * 8 + datagram[HEADER_BYTES:]
        self.assertEqual(self.refusal(forged), "a datagram was altered on its way, or only looks like node 1's")
        self.two.open(datagram)

    def test_a_machine_that_was_set_back(self) -> None:
        """Its datagrams are replays until it has a new link."""
        material = os.urandom(32)
        linked(self.one, self.two, material)
        self.two.open(self.seal())
        self.one = Seals()
        self.one.renew(2, material, dialled=True)
        self.assertIn("came again", self.refusal(self.seal()))
        linked(self.one, self.two)
        self.two.open(self.seal())

    def test_before_the_first_link(self) -> None:
        error = self.assertRaises(LocalProtocolError, self.one.seal, 3, b"hello")
        self.assertIn("to node 3 cannot be sealed: there has been no link", str(error))


class RenewalTests(TwoNodes):
    """From one link to the next."""

    def test_the_key_before(self) -> None:
        """It counts until the first datagram under the new one."""
        before = [self.seal() for _ in range(3)]
        linked(self.one, self.two)
        self.two.open(before[0])
        self.two.open(self.seal())
        self.assertIn("no key of a present link", self.refusal(before[1]))

    def test_one_end_is_ahead(self) -> None:
        material = os.urandom(32)
        self.two.renew(1, material, dialled=False)
        self.two.open(self.seal())
        self.one.renew(2, material, dialled=True)
        self.two.open(self.seal())

    def test_links_without_datagrams(self) -> None:
        """The latest keys are kept."""
        datagrams = []
        for _ in range(KEYS_MAX + 1):
            linked(self.one, self.two)
            datagrams.append(self.seal())
        self.assertIn("no key of a present link", self.refusal(datagrams[0]))
        for datagram in datagrams[1:]:
            self.two.open(datagram)

    def test_peers_do_not_mix(self) -> None:
        three = Seals()
        material = os.urandom(32)
        self.two.renew(3, material, dialled=False)
        three.renew(2, material, dialled=True)
        self.assertEqual(self.two.open(three.seal(2, b"hello")), (3, b"hello"))
        self.assertEqual(self.two.open(self.seal()), (1, b"hello"))

    def test_a_removed_member(self) -> None:
        datagram = self.seal()
        self.two.forget(1)
        self.two.forget(1)
        self.assertIn("no key of a present link", self.refusal(datagram))
        self.assertRaises(LocalProtocolError, self.two.seal, 1, b"hello")

    def test_the_same_link_twice(self) -> None:
        material = os.urandom(32)
        linked(self.one, self.two, material)
        self.assertRaises(LocalProtocolError, self.two.renew, 1, material, dialled=False)


class AnyBytesTests(unittest.TestCase):
    """Whatever comes: a message that was sent, once, or a reason."""

    @given(st.binary(max_size=100) | st.binary(max_size=100).map(lambda rest: b"VS" + rest))
    @examples()
    def test_garbage(self, datagram: bytes) -> None:
        two = Seals()
        linked(Seals(), two)
        self.assertRaises(RemoteProtocolError, two.open, datagram)

    @given(st.binary(min_size=1, max_size=50), st.data())
    @examples()
    def test_damaged(self, message: bytes, data: st.DataObject) -> None:
        one, two = Seals(), Seals()
        linked(one, two)
        datagram = one.seal(2, message)
        place = data.draw(st.integers(0, len(datagram) - 1))
        bit = 1 << data.draw(st.integers(0, 7))
        flipped = datagram[:place] + bytes([datagram[place] ^ bit]) + datagram[place + 1 :]
        for damaged in (flipped, datagram[:place], datagram + b"\0", datagram[1:]):
            self.assertRaises(RemoteProtocolError, two.open, damaged)
        self.assertEqual(two.open(datagram), (1, message))

    @given(st.lists(st.integers(0, 3 * SMALL_WINDOW), max_size=40))
    @examples()
    def test_any_order(self, numbers: Sequence[int]) -> None:
        """Against the plainest window: the set of what has come."""
        self.patch(sealing, "WINDOW", SMALL_WINDOW)
        self.patch(sealing, "_SEEN_MASK", (1 << SMALL_WINDOW) - 1)
        one, two = Seals(), Seals()
        linked(one, two)
        datagrams = [one.seal(2, b"%d" % number) for number in range(3 * SMALL_WINDOW + 1)]
        come: set[int] = set()
        for number in numbers:
            is_new = number not in come and number > max(come, default=-1) - SMALL_WINDOW
            if is_new:
                self.assertEqual(two.open(datagrams[number]), (1, b"%d" % number))
                come.add(number)
            else:
                self.assertRaises(RemoteProtocolError, two.open, datagrams[number])
