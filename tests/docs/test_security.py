"""The pages about security and permissions agree with the code."""

from __future__ import annotations

import os
import re
import textwrap

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.api.etcd.proto.services import STREAMING, UNARY
from txvbcast.api.http.app import HttpApi
from txvbcast.api.native import permissions
from txvbcast.managers import users
from txvbcast.security import passwords
from txvbcast.security.permissions import BUILT_IN as BUILT_IN_ROLES
from txvbcast.security.requirements import Requirement


def rights_page() -> str:
    """``docs/reference/permissions.md`` as requests are declared now."""
    http = [
        (f"{method} {re.sub('<(?:[^:>]*:)?([^>]*)>', _upper, path)}", requirement)
        for (method, path), requirement in _routes()
    ]
    queries = [(query.__name__, requirement) for query, requirement in permissions.REQUIREMENTS.items()]
    etcd = [(path.strip("/"), method.requirement) for path, method in (UNARY | STREAMING).items()]
    again = "TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_security"
    lines = [
        "# The right that each request needs",
        "",
        f"<!-- Generated from the declarations of the requests: {again} -->",
        "",
        "[security.md](../operations/security.md) tells what the rights are, and who has them.",
    ]
    clients = (
        "Transactions for a key-value store need `read` and `write` of their keys, others need `write` of all keys. "
        "The queries are those of [wire-protocol.md](wire-protocol.md)."
    )
    for heading, about, found in (
        ("HTTP", "The paths are those of [http-api.md](http-api.md).", http),
        ("The port for clients", clients, queries),
        ("etcd's protocol", "See [etcd compatibility](../development/etcd-compatibility.md).", etcd),
    ):
        lines += ["", f"## {heading}", "", *textwrap.wrap(about, 118), "", "| request | needs |", "| --- | --- |"]
        lines += [f"| `{request}` | {requirement.description} |" for request, requirement in found]
    return "\n".join(lines) + "\n"


def _routes() -> list[tuple[tuple[str, str], Requirement]]:
    return sorted(HttpApi.route.needs.items(), key=lambda each: each[0][1])


def _upper(name: re.Match[str]) -> str:
    return name[1].upper()


RIGHTS_PAGE = DOCS / "reference/permissions.md"

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    RIGHTS_PAGE.write_text(rights_page())


class SecurityTests(unittest.SynchronousTestCase):
    """``docs/reference/permissions.md`` and ``docs/operations/security.md``."""

    def test_rights(self) -> None:
        """The page has every request with the right that it needs."""
        self.assertEqual(RIGHTS_PAGE.read_text(), rights_page(), "TXVBCAST_REWRITE_DOCS=1 writes it anew")

    def test_roles(self) -> None:
        """Those that are always there."""
        table = rows((DOCS / "operations/security.md").read_text(), "## Users, roles and rights")
        self.assertEqual([row[0].strip("`") for row in table[:-1]], list(BUILT_IN_ROLES))

    def test_bounds(self) -> None:
        """Each is the one that is kept."""
        table = dict(rows((DOCS / "operations/security.md").read_text(), "### Limits"))
        self.assertEqual(users.USERS_MAX, users.ROLES_MAX)
        for name, most in (
            ("users; roles", f"{users.USERS_MAX:,} each".replace(",", " ")),
            ("tokens of a user", str(users.TOKENS_MAX)),
            ("spans of keys in a role", str(users.PERMISSIONS_MAX)),
        ):
            self.assertEqual(table[name], most)
        hashed = table["passwords that a node hashes at once, and that wait for it"]
        self.assertTrue(hashed.startswith(f"{passwords.AT_ONCE} and {passwords.WAITING_MAX}; "), hashed)
