"""The page that ``vbcast status --watch`` shows on a terminal: the cluster as it is now."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import attrs
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.failover import Failover
from txvbcast.cli.http_client import Api
from txvbcast.cli.local_cluster import ended_like_interrupted
from txvbcast.cli.session import printable
from txvbcast.cli.status_text import ask, bar, master_of, needed, notes, others, owed, standing
from txvbcast.cli.tables import short_duration, table

#: Between two answers, too, the time that is left runs on.
DRAWS_PER_S: Final = 4
#: What is shown is old when the next answer is overdue by so much; another node is asked then, if one is known.
ANSWER_S: Final = 1.0
#: The time over which transactions are counted.
RATE_OVER_S: Final = 5.0

_HEADINGS: Final = (">id", "name", "standing", "until it is back", ">owed", "vms")


@attrs.frozen
class PolledStatus:
    """A status, who has given it, and when, by the monotonic clock."""

    document: dict[str, Any]
    api: Api
    at_s: float


class Rate:
    """Transactions per second, by what one life of a node has performed since it began."""

    def __init__(self) -> None:
        self._life: tuple[object, object] = (None, None)
        self._counts: deque[tuple[float, int]] = deque()

    def take(self, seen: PolledStatus) -> str:
        """Count what has come since the answers before, and say how much that is."""
        life, performed = (seen.document["node_id"], seen.document.get("incarnation")), seen.document.get("performed")
        if not isinstance(performed, int):
            return "transactions are not counted by this version"
        if life != self._life:
            self._life = life
            self._counts.clear()
        self._counts.append((seen.at_s, performed))
        while len(self._counts) > 2 and self._counts[1][0] <= seen.at_s - RATE_OVER_S:
            self._counts.popleft()
        (from_s, first), (to_s, last) = self._counts[0], self._counts[-1]
        if from_s == to_s:
            return "transactions are being counted"
        return f"{(last - first) / (to_s - from_s):,.0f} transactions/s".replace(",", " ")


class StatusScreen:
    """Asks one thread, and draws in another.

    :param nodes: that are asked, one at a time.
    :param clock: monotonic, in seconds.
    """

    def __init__(self, nodes: Failover, clock: Callable[[], float] = time.monotonic) -> None:
        self._nodes = nodes
        self._clock = clock
        self._seen: PolledStatus | None = None
        self._trouble = ""
        self._asked_s: float | None = None
        self._rate = Rate()
        self._speed = ""
        self._tried: object = None
        self._most_owed: dict[object, int] = {}

    def ask(self) -> None:
        """Have a node say how the cluster is; if the one that was asked last does not answer, another one."""
        self._asked_s = self._clock()
        try:
            seen = self._nodes.ask(self._ask_one)
        except CommandError as failed:
            self._trouble = failed.message
        else:
            self._speed = self._rate.take(seen)
            self._note_backlogs(seen.document["members"])
            self._seen, self._trouble = seen, ""
            self._follow_master(seen)
        self._asked_s = None

    def _ask_one(self, api: Api) -> PolledStatus:
        document = ask(api, ANSWER_S if self._nodes.has_others else None).to_json()
        return PolledStatus(document, api, self._clock())

    def _follow_master(self, seen: PolledStatus) -> None:
        """Turn to the master, if it can be asked from here: only it knows what is owed. Each is tried once."""
        master = seen.document.get("master")
        if master in (seen.document["node_id"], self._tried):
            return
        self._tried = master
        api = others(seen.api, seen.document).get(master) if isinstance(master, int) else None
        if api is not None:
            with suppress(CommandError):
                ask(api, ANSWER_S)
                self._nodes.turn_to(api)

    def _note_backlogs(self, members: list[dict[str, Any]]) -> None:
        """How much each member that catches up lacked at most: its way is measured by that."""
        self._most_owed = {
            member.get("node_id"): max(member.get("queue_entries") or 0, self._most_owed.get(member.get("node_id"), 0))
            for member in members
            if member.get("standing") == "catching_up"
        }

    # --- what is drawn -----------------------------------------------------------------------

    def draw(self) -> RenderableType:
        """The page as it is now."""
        seen = self._seen
        if seen is None:
            return Text(
                printable(self._trouble or f"asking {self._nodes.api.url} ..."), style="red" * bool(self._trouble)
            )
        master = master_of(seen.document)
        rows = [self._row(member, master, seen) for member in seen.document["members"]]
        members = table(_HEADINGS, rows)
        members.style = "dim" if self._why_old() else ""
        lines = [*notes(seen.document, only_troubles=True), Text("Ctrl-C ends this.", style="dim")]
        return Group(*self._head(seen, master), Text(), members, Text(), *lines)

    def _head(self, seen: PolledStatus, master: object) -> list[Text]:
        document = seen.document
        quorum = document["quorum"]
        if master is None:
            led = Text(printable(f"NO QUORUM: {quorum.get('hindrance') or needed(quorum)}"), style="bold red")
        else:
            led = Text(f"master is node {master}, epoch {document.get('epoch_text')}; {needed(quorum)}", style="bold")
        told = (
            f"{document.get('cluster')}: {self._speed}; as node {document['node_id']} ({document.get('name')}) sees it"
        )
        why = self._why_old()
        if not why:
            return [led, Text(printable(told))]
        age = short_duration(round(self._clock() - seen.at_s) * 1000)
        return [
            led,
            Text(printable(told)),
            Text(printable(f"OLD: this is how it was {age} ago. {why}"), style="bold red"),
        ]

    def _why_old(self) -> str:
        """Why what is shown is not what is; empty if it is."""
        if self._trouble:
            return self._trouble
        asked_s = self._asked_s
        if asked_s is not None and self._clock() - asked_s > ANSWER_S:
            return f"{self._nodes.api.url} has not answered yet"
        return ""

    def _row(self, member: dict[str, Any], master: object, seen: PolledStatus) -> list[object]:
        node_id = member.get("node_id")
        unknown = "" if member.get("queue_entries") is not None else "?"
        return [
            f"{'*' if node_id == master else ''}{node_id}",
            member.get("name"),
            standing(member, master),
            self._way_back(member, seen),
            owed(member) or unknown,
            ", ".join(map(str, member.get("vms") or ())),
        ]

    def _way_back(self, member: dict[str, Any], seen: PolledStatus) -> str:
        """How far an absence is, or the catching up after it."""
        expected_ms, entries = member.get("expected_ms"), member.get("queue_entries")
        if member.get("kind") and expected_ms:
            left_ms = max(member.get("remaining_ms", 0) - (self._clock() - seen.at_s) * 1000, 0)
            left = f"{short_duration(left_ms)} left" if left_ms else "expected back by now"
            return f"{bar(1 - left_ms / expected_ms)} {member['kind']}, {left}"
        if member.get("standing") == "catching_up" and entries is not None:
            return f"{bar(1 - entries / max(self._most_owed.get(member.get('node_id'), 0), 1))} {entries} entries to go"
        return str(member.get("kind") or "")


def show(nodes: Failover, interval_s: float, out: Console) -> None:
    """Show the page until Ctrl-C, and then the terminal as it was."""
    page = StatusScreen(nodes)
    with ended_like_interrupted():
        live = Live(get_renderable=page.draw, console=out, screen=True, refresh_per_second=DRAWS_PER_S)
        try:
            live.start()
            while True:
                page.ask()
                time.sleep(interval_s)
        except KeyboardInterrupt:
            return
        finally:
            live.stop()
