"""The pages about security and permissions agree with the code."""

import os
import re
import textwrap

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.api.etcd.rpcs import STREAMING, UNARY
from txvbcast.api.http.app import HttpApi
from txvbcast.api.native import permissions
from txvbcast.builtin import users
from txvbcast.security import passwords
from txvbcast.security.permissions import BUILT_IN as BUILT_IN_ROLES
from txvbcast.security.requirements import Requirement

ETCD_DIFFERENCES = """
Under [etcd's access policy](../operations/migrating-from-etcd.md#access), any authenticated user may list members and
alarms, and get the status. With `etcd.authentication: true`, Hash, HashKV and Snapshot also need `operate`.

### Differences from etcd

| request | etcd 3.6.14 requires | here |
| --- | --- | --- |
| LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive | no role, if no keys are involved | `write` (LeaseTimeToLive: `read`) on some key |
| LeaseKeepAlive | `write` on all of the lease's keys | on one of them |
| LeaseLeases | `read` on all leased keys | the list is filtered |
| Compact | `root` | `write` on all keys |
| UserGet of oneself | no role | any permission |

Before 3.4.42, 3.5.28 and 3.6.9, etcd also served member lists, alarms, compaction and most lease calls without a login.
"""  # noqa: E501


def permissions_page() -> str:
    """Generate ``docs/reference/permissions.md`` from the permissions that the request handlers declare."""
    http = [
        (f"{method} {re.sub('<(?:[^:>]*:)?([^>]*)>', _upper, path)}", requirement)
        for (method, path), requirement in _routes()
    ]
    queries = [(query.__name__, requirement) for query, requirement in permissions.REQUIREMENTS.items()]
    etcd = [(path.strip("/"), method.requirement) for path, method in (UNARY | STREAMING).items()]
    command = "TXVBCAST_REWRITE_DOCS=1 python -m twisted.trial tests.docs.test_security"
    lines = [
        "# Permissions",
        "",
        f"<!-- Generated from the request handlers by: {command} -->",
        "",
        "This page lists the permission that each request requires. [Security](../operations/security.md) explains how",
        "users and roles grant these permissions.",
    ]
    clients = (
        "A key-value transaction requires `read` and `write` on the keys involved. Any other transaction requires "
        "`write` on all keys. The [client protocol](../protocol/clients.md) describes the queries below."
    )
    for heading, about, found in (
        ("HTTP API", "See the [HTTP API reference](http-api.md).", http),
        ("Native client port", clients, queries),
        ("etcd API", "See [etcd compatibility](../development/etcd-compatibility.md).", etcd),
    ):
        lines += ["", f"## {heading}", "", *textwrap.wrap(about, 118), ""]
        lines += ["| required permission | requests |", "| --- | --- |"]
        requests: dict[str, list[str]] = {}
        for request, requirement in found:
            requests.setdefault(requirement.description, []).append(f"`{request}`")
        lines += [f"| {description} | {', '.join(names)} |" for description, names in requests.items()]
    return "\n".join(lines) + "\n" + ETCD_DIFFERENCES


def _routes() -> list[tuple[tuple[str, str], Requirement]]:
    return sorted(HttpApi.routes.needs.items(), key=lambda each: each[0][1])


def _upper(name: re.Match[str]) -> str:
    return name[1].upper()


PERMISSIONS_PAGE = DOCS / "reference/permissions.md"

if os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
    PERMISSIONS_PAGE.write_text(permissions_page())


class SecurityTests(unittest.SynchronousTestCase):
    """The pages on permissions, access control and its limits."""

    def test_permissions_page_is_up_to_date(self) -> None:
        """The page lists every request with its required permission."""
        self.assertEqual(PERMISSIONS_PAGE.read_text(), permissions_page(), "regenerate with TXVBCAST_REWRITE_DOCS=1")

    def test_role_table_lists_the_built_in_roles(self) -> None:
        """Every row but the last, which describes custom roles, is a built-in role."""
        table = rows((DOCS / "operations/security.md").read_text(), "## Users and roles")
        self.assertEqual([row[0].strip("`") for row in table[:-1]], list(BUILT_IN_ROLES))

    def test_documented_limits_match_the_code(self) -> None:
        """The table states the current value of each limit."""
        table = dict(rows((DOCS / "reference/security.md").read_text(), "## Limits"))
        self.assertEqual(users.USERS_MAX, users.ROLES_MAX)
        for name, limit in (
            ("users, roles", f"{users.USERS_MAX:,} each"),
            ("tokens per user", str(users.TOKENS_MAX)),
            ("key ranges per role", str(users.PERMISSIONS_MAX)),
            ("actions per role", str(users.PERMISSIONS_MAX)),
            ("password hashes per node", f"{passwords.AT_ONCE} running and {passwords.WAITING_MAX} queued"),
        ):
            self.assertEqual(table[name], limit)
