"""Code shared by the ``vbcast user`` and ``vbcast role`` commands."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

import attrs
import click

from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.session import CommandSession, text_argument, to_ms
from txvbcast.runtime.text import printable

name_argument: Final = click.argument("name", metavar="NAME")

Document = Mapping[str, Any]


@attrs.frozen
class Accounts:
    """Lists, adds, modifies and removes either the users or the roles of a cluster through the HTTP API.

    :ivar kind: ``"user"`` or ``"role"``.
    :ivar describe: returns the text that is printed after the name of a user or role.
    """

    kind: str
    describe: Callable[[Document], str]

    @property
    def _path(self) -> str:
        return f"/v1/{self.kind}s"

    def list(
        self,
        session: CommandSession,
        headings: Sequence[str],
        row: Callable[[Document], tuple[Any, ...]],
        timeout_s: float,
    ) -> None:
        """Print a table of all users or roles."""
        response = session.nodes.get(self._path, {"timeout_ms": to_ms(timeout_s)}, timeout_s)
        found = response.objects(f"{self.kind}s")
        if session.json:
            session.emit(response.to_json(), "")
            return
        from txvbcast.cli.output.tables import console, table  # imported late: slow to load, and only listings need it

        console().print(table(headings, map(row, found)))

    def add(self, session: CommandSession, body: Document, timeout_s: float) -> Document:
        """Add a user or role. Print and return the response."""
        response = session.nodes.send("POST", self._path, {"timeout_ms": to_ms(timeout_s)}, body, timeout_s)
        self._print(session, response)
        return response.to_json()

    def change(
        self,
        session: CommandSession,
        name: str,
        body: Document,
        timeout_s: float,
        nodes: Failover | None = None,
        text: str = "",
    ) -> None:
        """Modify a user or role, and print it.

        :param nodes: the clients that send the request. Default: the session's.
        :param text: the confirmation to print instead of the description.
        """
        query = {"timeout_ms": to_ms(timeout_s)}
        self._print(session, (nodes or session.nodes).send("PUT", self._path_of(name), query, body, timeout_s), text)

    def remove(self, session: CommandSession, name: str, timeout_s: float) -> Document:
        """Remove a user or role, and return the response."""
        response = session.nodes.send("DELETE", self._path_of(name), {"timeout_ms": to_ms(timeout_s)}, wait_s=timeout_s)
        session.emit(response.to_json(), f"{self.kind} {printable(name)} removed")
        return response.to_json()

    def _path_of(self, name: str) -> str:
        return f"{self._path}/{quote(text_argument(name, 'name'), safe='')}"

    def _print(self, session: CommandSession, response: ApiResponse, text: str = "") -> None:
        document = response.to_json()
        session.emit(document, printable(text or f"{self.kind} {document.get('name')} {self.describe(document)}"))
