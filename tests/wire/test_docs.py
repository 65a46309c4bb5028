"""Check that the specification in ``docs/protocol/`` matches the code.

``TXVBCAST_REWRITE_DOCS=1`` regenerates the tables of ``messages.md``.
"""

import os
import re

from twisted.trial import unittest

from tests import ROOT
from tests.wire.describe import INTEGERS, client_tables, message_tables
from tests.wire.samples import TYPICAL
from tests.wire.test_hello import DIGEST_OF_TWO
from txvbcast.api.native import protocol, queries, session
from txvbcast.conformance.requirements import load_requirements
from txvbcast.wire import codec, datagram
from txvbcast.wire.client_messages import CLIENT_OPCODES
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX, FRAME_BYTES_MAX, VERSION
from txvbcast.wire.messages import OPCODES

FOLDER = ROOT / "docs" / "protocol"
PAGE = FOLDER / "messages.md"
END = "<!-- generated: end -->\n"

#: The marker before each generated section, and the function that generates it.
PARTS = {
    "<!-- generated from txvbcast/wire/messages.py: begin -->\n": message_tables,
    "<!-- generated from txvbcast/wire/client_messages.py: begin -->\n": client_tables,
}


def rewrite() -> None:
    """Regenerate the tables between the markers."""
    for begin, tables in PARTS.items():
        before, _, rest = PAGE.read_text().partition(begin)
        _, _, after = rest.partition(END)
        PAGE.write_text(f"{before}{begin}\n{tables()}\n{END}{after}")


if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    rewrite()


class PageTests(unittest.TestCase):
    def setUp(self) -> None:
        self.page = PAGE.read_text()

    def test_generated_tables_are_up_to_date(self) -> None:
        for mark, tables in PARTS.items():
            _, begin, rest = self.page.partition(mark)
            generated, end, _ = rest.partition(END)
            self.assertEqual((begin, end), (mark, END))
            self.assertEqual(generated.strip(), tables().strip())

    def test_every_message_is_listed_and_every_link_resolves(self) -> None:
        tables = message_tables()
        for number, cls in OPCODES.items():
            self.assertIn(f"#### {cls.__name__}\n\nType {number}. ", tables)
        of_clients = client_tables()
        for number, cls in CLIENT_OPCODES.items():
            self.assertIn(f"#### client {cls.__name__}\n\nType {number}. ", of_clients)
        lines = [line.lstrip("# ").lower().replace(" ", "-") for line in self.page.splitlines() if line.startswith("#")]
        headings = set(lines)
        self.assertEqual(sorted(lines), sorted(headings))
        targets = set(re.findall(r"\]\(#([^)]*)\)", self.page))
        self.assertLessEqual({cls.__name__.lower() for cls in OPCODES.values()}, headings)
        self.assertLessEqual(targets, headings)

    def test_every_field_has_a_description(self) -> None:
        rows = (message_tables() + client_tables()).splitlines()
        self.assertEqual([row for row in rows if row.startswith("- `") and row.endswith("): ")], [])

    def test_each_kind_of_field_is_rendered_correctly(self) -> None:
        tables = message_tables()
        for row in (
            "- `node_id` (node):",
            "- `accepted` (array of uint or nil, default nil):",
            "- `items` (array of bin): one opaque payload per transaction",
            "- `flight` ([FlightId](#flightid) or nil, default nil):",
            "- `refused` (array of [Refusal](#refusal), default []):",
            "- `mode` (str [Mode](#mode)):",
            "- `times` (array of tuple [LeaseTime](#leasetime)):",
            "- `parent` (positive, optional):",
            "the highest feature level that the sender supports. See [LINK-21](handshake.md).",
            "- `epoch` (positive), `log_epoch` (uint): those of the Fetch.",
            "- `sticky` (bool, default false):",
            '- `source` (str, default "self"):',
            "Type 60. Also a datagram. ",
            "- `reason` (str): a human-readable explanation.",
            "Rejects a `MoveMaster`. Common fields: `reason`.",
            '`"broadcast"`, `"2pc"`, `"3pc"`',
        ):
            self.assertIn(row, tables)

    def test_cited_requirements_exist(self) -> None:
        cited = set(re.findall(r"See \[([A-Z]+-\d+)\]", self.page))
        self.assertIn("CLIENT-24", cited)
        self.assertEqual(cited - load_requirements().keys(), set())

    def test_framing_page_defines_each_integer_range(self) -> None:
        page = (FOLDER / "framing.md").read_text().replace("-2^63", str(-(2**63))).replace("2^63-1", str(2**63 - 1))
        for (low, high), name in INTEGERS.items():
            self.assertIn(f"| {name} | an int from {low} to {high}", page)

    def test_annotated_example_matches_the_encoded_message(self) -> None:
        (block,) = re.findall(r"```\n(00 .*?)```", (FOLDER / "framing.md").read_text(), re.DOTALL)
        found = bytes.fromhex("".join(re.split(r"  +", line)[0] for line in block.splitlines()))
        self.assertEqual(found, codec.encode_frame(TYPICAL["Stored"]))

    def test_limits_sizes_and_digest_match_code(self) -> None:
        text = " ".join(word for page in sorted(FOLDER.glob("*.md")) for word in page.read_text().split())
        for words in (
            f"1 to {FRAME_BYTES_MAX} ",
            f"at most {DATAGRAM_BYTES_MAX} bytes",
            f"This is wire version {VERSION}.",
            f"| {codec.HEADER_BYTES} | length | body |",
            f"| {datagram.HEADER_BYTES} | the rest | body |",
            f"`{DIGEST_OF_TWO}`",
            f"within {protocol.HELLO_TIMEOUT_S:g} seconds",
            f"at most {protocol.HELLO_BYTES_MAX} bytes",
            f"for {protocol.UNREAD_S:g} seconds",
            f"{session.SESSION_CHARS_MAX} characters",
            f"{queries.QUERIES_MAX} queries",
            f"{queries.KEYS_MAX} keys",
            f"{queries.SUBSCRIBERS_MAX} subscriptions",
        ):
            self.assertIn(words, text)
