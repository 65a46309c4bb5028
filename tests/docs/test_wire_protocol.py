"""``docs/reference/peers.md``: the numbers and bytes that another implementation would be written by."""

from __future__ import annotations

import re

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.core.membership_table import initial
from txvbcast.net import dialler, link, link_manager
from txvbcast.wire.kv import delete_payload, encode_result, put_payload


class PeersPageTests(unittest.TestCase):
    """What the page says is what the code does."""

    def setUp(self) -> None:
        self.page = (DOCS / "reference/peers.md").read_text()

    def test_digest(self) -> None:
        found = re.search(r"```text\n(\[.*\])\n([0-9a-f]{16})\n```", self.page)
        assert found is not None
        table = initial([1, 2])
        told = [(m.node_id, m.standing.value, m.voter, m.absence, m.since) for m in table.members]
        self.assertEqual((found[1], found[2]), (repr(told), table.digest))

    def test_key_value_store(self) -> None:
        told = {row[0]: bytes.fromhex(row[2].strip("`")) for row in rows(self.page, "## The key-value store")}
        made = {
            "put": put_payload("greeting", b"hello"),
            "delete": delete_payload("a", 3),
            "result": encode_result(True, 1, 0),
        }
        self.assertEqual(told, made)

    def test_connections(self) -> None:
        told = {row[0]: row[1] for row in rows(self.page, "## Connections")}
        self.assertIn(f"{link.HELLO_TIMEOUT_S:g} s from the connection on", told["time for a Hello"])
        self.assertIn(f"at most {link_manager.STRANGERS_MAX} ", told["connections without a Hello"])
        pauses = (
            f"after {1000 * dialler.RETRY_FIRST_S:g} ms, then twice as long each time up to {dialler.RETRY_MAX_S:g} s"
        )
        self.assertIn(f"{pauses}; up to {100 * dialler.RETRY_JITTER:g} % less", told["next attempt"])
