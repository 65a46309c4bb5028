"""``vbcast kv watch``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import attrs
import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import STREAM_SILENCE_S, Api, ApiResponse
from txvbcast.cli.session import CommandSession, Number, node_command, prefix_option, printable, text_argument

#: After all nodes have ended a watch, the first is asked again this soon.
AGAIN_S: Final = 0.5
SEQ = Number("the seq of an entry of the log, a number as a watch shows it, or 0", least=0)


@attrs.define
class KeyEvents:
    """What becomes of the keys that start with ``prefix``, as one node tells it.

    :ivar first: the entry of the log from which on nothing has been told yet; None: the node has not said so much.
    :ivar has_begun: a node has told something, if only where it begins.
    """

    api: Api
    prefix: str
    first: int | None = None
    has_begun: bool = False

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """The documents of the events, until the node ends the stream; an entry that comes in parts is one.

        :raises CommandError: the node cannot be reached, says no, or does not give a sign of life any more.
        """
        query = {"watch": 1, "prefix": self.prefix, "from": self.first}
        seen: int | None = None
        begun: list[Any] = []
        for line in self.api.lines("/v1/kv", query, STREAM_SILENCE_S):
            if line.startswith(b"id: ") and line[4:].strip().isdigit():
                seen = int(line[4:])
            elif line.startswith(b"data: "):
                event = ApiResponse(self.api.url, {}, line[6:], changes=False).to_json()
                begun += event.get("changes", ())
                if event.pop("more", False):
                    continue
                if event.get("kind") == "change":
                    event["changes"] = begun
                yield event
                begun = []
            elif line == b"\n" and seen is not None:
                self.first, self.has_begun = seen + 1, True


@click.command()
@prefix_option
@click.option("--from", "first", type=SEQ, metavar="SEQ", help="Begin with that entry of the log.")
@node_command
def watch(session: CommandSession, prefix: str, first: int | None) -> None:
    """Show what becomes of keys, until Ctrl-C.

    Each line begins with the seq of the entry of the log that has changed the key, which is its version. Without
    --from the watch begins with what happens from now on; with --from 0 it begins with the first change that is known.
    With --json each entry is one line. If --node names several nodes and the one in use goes away, another one goes on.
    """
    events = KeyEvents(session.api, text_argument(prefix, "prefix"), first)
    with suppress(KeyboardInterrupt):
        while True:
            events.has_begun = False
            try:
                session.nodes.ask(partial(_tell, session, events))
            except CommandError as failed:
                if not (events.has_begun and session.nodes.has_others):
                    raise failed.saying(f"{failed.message}{_how_to_go_on(events)}") from failed
            time.sleep(AGAIN_S)


def _tell(session: CommandSession, events: KeyEvents, api: Api) -> NoReturn:
    """Show what one node tells.

    :raises CommandError: it does not go on.
    """
    events.api = api
    for event in events:
        session.emit(event, "\n".join(_lines(event)))
    raise CommandError("unreachable", f"{api.url} ended the watch: it is stopping")


def _how_to_go_on(events: KeyEvents) -> str:
    return "" if events.first is None else f"; go on with --from {events.first}, on any node"


def _lines(event: dict[str, Any]) -> list[str]:
    """An event for people."""
    if event.get("kind") == "gap":
        asked, oldest = event.get("asked"), event.get("oldest")
        if isinstance(asked, int) and isinstance(oldest, int) and asked > oldest:
            return [f"(seq {asked} is beyond the end of the log; the cluster may have been restored: list the keys)"]
        return [f"(entries {asked} to {oldest}, that one excluded, are not known any more: list the keys)"]
    return [printable(f"{event.get('seq'):>8}  {_said(change)}") for change in event.get("changes", ())]


def _said(change: dict[str, Any]) -> str:
    key = change.get("key", f"(base64) {change.get('key_b64')}")
    if not change.get("version"):
        return f"deleted  {key}"
    return f"set      {key}  {change.get('value', '(bytes)')}"
