"""What ``vbcast user`` and ``vbcast role`` share: both ask for things that have names, and have them changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

import attrs
import click

from txvbcast.cli.http_client import Api, ApiResponse
from txvbcast.cli.session import CommandSession, printable, text_argument, to_ms

name_argument: Final = click.argument("name", metavar="NAME")

Document = Mapping[str, Any]


@attrs.frozen
class Accounts:
    """The users of a cluster, or its roles.

    :ivar kind: what one of them is called; told: how one is, for people, behind its name.
    """

    kind: str
    told: Callable[[Document], str]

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
        """Print all, each as a row."""
        answer = session.api.get(self._path, {"timeout_ms": to_ms(timeout_s)}, timeout_s)
        found = answer.objects(f"{self.kind}s")
        if session.json:
            session.emit(answer.to_json(), "")
            return
        from txvbcast.cli.tables import console, table  # not at the top: it takes long to load, and only lists need it

        console().print(table(headings, map(row, found)))

    def add(self, session: CommandSession, body: Document, timeout_s: float) -> None:
        """Have one added."""
        self._tell(session, session.api.send("POST", self._path, {"timeout_ms": to_ms(timeout_s)}, body, timeout_s))

    def change(
        self, session: CommandSession, name: str, body: Document, timeout_s: float, api: Api | None = None
    ) -> None:
        """Have one changed.

        :param api: who asks; None: the one of the session.
        """
        query = {"timeout_ms": to_ms(timeout_s)}
        self._tell(session, (api or session.api).send("PUT", self._one(name), query, body, timeout_s))

    def remove(self, session: CommandSession, name: str, timeout_s: float) -> None:
        """Have one removed."""
        answer = session.api.send("DELETE", self._one(name), {"timeout_ms": to_ms(timeout_s)}, wait_s=timeout_s)
        session.emit(answer.to_json(), f"{self.kind} {printable(name)} is removed")

    def _one(self, name: str) -> str:
        return f"{self._path}/{quote(text_argument(name, 'name'), safe='')}"

    def _tell(self, session: CommandSession, answer: ApiResponse) -> None:
        document = answer.to_json()
        session.emit(document, printable(f"{self.kind} {document.get('name')} {self.told(document)}"))
