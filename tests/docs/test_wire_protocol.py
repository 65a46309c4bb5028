"""The protocol specification gives the constants and encodings that another implementation of a node needs."""

import re

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.core.base.membership_table import initial
from txvbcast.net import dialler, link, link_manager
from txvbcast.wire.kv import delete_payload, encode_result, put_payload


def _page(name: str) -> str:
    return (DOCS / "protocol" / name).read_text()


class SpecificationTests(unittest.TestCase):
    def test_example_digest_matches_initial_membership_table(self) -> None:
        found = re.search(r"```text\n(\[.*\])\n([0-9a-f]{16})\n```", _page("heartbeats.md"))
        assert found is not None
        table = initial([1, 2])
        members = [(m.node_id, m.standing.value, m.voter, m.absence, m.since) for m in table.members]
        self.assertEqual((found[1], found[2]), (repr(members), table.digest))

    def test_example_payloads_match_key_value_encoding(self) -> None:
        examples = rows(_page("clients.md"), "### Key-value payloads")
        documented = {row[0]: bytes.fromhex(row[2].strip("`")) for row in examples}
        encoded = {
            "put": put_payload("greeting", b"hello"),
            "delete": delete_payload("a", 3),
            "result": encode_result(True, 1, 0),
        }
        self.assertEqual(documented, encoded)

    def test_link_parameters_match_code(self) -> None:
        documented = {row[0]: row[1] for row in rows(_page("handshake.md"), "## Peer links")}
        self.assertIn(f"{link.HELLO_TIMEOUT_S:g} s after connecting", documented["Hello timeout"])
        self.assertIn(f"at most {link_manager.STRANGERS_MAX} ", documented["connections awaiting Hello"])
        delays = f"{1000 * dialler.RETRY_FIRST_S:g} ms, doubling up to {dialler.RETRY_MAX_S:g} s"
        self.assertIn(f"{delays}, minus up to {100 * dialler.RETRY_JITTER:g} %", documented["reconnect delay"])
