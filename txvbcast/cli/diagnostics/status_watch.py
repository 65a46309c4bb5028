"""The live view that ``vbcast status --watch`` shows on a terminal."""

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import attrs
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.output import fault_text
from txvbcast.cli.output.status_text import bar, fetch_from, master_of, needed, notes, others, queue_text, standing
from txvbcast.cli.output.tables import short_duration, table
from txvbcast.deploy.local_cluster import signals_as_interrupt
from txvbcast.runtime.text import printable
from txvbcast.wire.status import MemberStatus, NodeStatus

#: Refresh rate. Countdowns keep running between two polls.
DRAWS_PER_S: Final = 4
#: After a response is this late, the display is marked as stale, and another node is tried if one is known.
STALE_AFTER_S: Final = 1.0
#: Window over which the transaction rate is measured.
RATE_OVER_S: Final = 5.0

_HEADINGS: Final = (">id", "name", "standing", "absence", ">queue", "vms")


@attrs.frozen
class PolledStatus:
    """A status response, with the node that sent it and the monotonic time at which it arrived."""

    document: NodeStatus
    api: Api
    at_s: float


class Rate:
    """Computes transactions per second from successive samples of a node's count of applied transactions.

    The measurement starts over when a sample comes from another node, or the node has restarted.
    """

    def __init__(self) -> None:
        self._incarnation: tuple[object, object] = (None, None)
        self._counts: deque[tuple[float, int]] = deque()

    def record(self, seen: PolledStatus) -> str:
        """Record a status sample, and return the current rate as text."""
        incarnation, applied = (
            (seen.document["node_id"], seen.document["incarnation"]),
            seen.document["performed"] or 0,
        )
        if incarnation != self._incarnation:
            self._incarnation = incarnation
            self._counts.clear()
        self._counts.append((seen.at_s, applied))
        while len(self._counts) > 2 and self._counts[1][0] <= seen.at_s - RATE_OVER_S:
            self._counts.popleft()
        (from_s, first), (to_s, last) = self._counts[0], self._counts[-1]
        if from_s == to_s:
            return "measuring the transaction rate"
        return f"{(last - first) / (to_s - from_s):,.0f} transactions/s".replace(",", " ")


class StatusScreen:
    """The state of the live status view. One thread calls :meth:`poll`, and another calls :meth:`draw`.

    :param nodes: the nodes to poll, one at a time.
    :param clock: a monotonic clock, in seconds.
    :ivar explain: returns the error to show for a failed poll.
    """

    def __init__(self, nodes: Failover, clock: Callable[[], float] = time.monotonic) -> None:
        self.explain: Callable[[CommandError], CommandError] = lambda failed: failed
        self._nodes = nodes
        self._clock = clock
        self._seen: PolledStatus | None = None
        self._trouble = ""
        self._requested_s: float | None = None
        self._rate = Rate()
        self._speed = ""
        self._tried: object = None
        self._peak_backlog: dict[object, int] = {}

    def poll(self) -> None:
        """Fetch the status, failing over to another node if the current one does not respond."""
        self._requested_s = self._clock()
        try:
            seen = self._nodes.call(self._fetch)
        except CommandError as failed:
            self._trouble = self.explain(failed).message
        else:
            self._speed = self._rate.record(seen)
            self._note_backlogs(seen.document["members"])
            self._seen, self._trouble = seen, ""
            self._follow_master(seen)
        self._requested_s = None

    def _fetch(self, api: Api) -> PolledStatus:
        document = complete(fetch_from(api, STALE_AFTER_S if self._nodes.has_others else None).to_json())
        return PolledStatus(document, api, self._clock())

    def _follow_master(self, seen: PolledStatus) -> None:
        """Switch to polling the master, if it is reachable.

        Only the master reports how far each member lags behind. The switch is attempted once for each new master.
        """
        master = seen.document["master"]
        if master in (seen.document["node_id"], self._tried):
            return
        self._tried = master
        api = others(seen.api, seen.document).get(master) if master is not None else None
        if api is not None:
            with suppress(CommandError):
                fetch_from(api, STALE_AFTER_S)
                self._nodes.prefer(api)

    def _note_backlogs(self, members: list[MemberStatus]) -> None:
        """Record the peak backlog of each member that is catching up, to scale the member's progress bar."""
        self._peak_backlog = {
            member["node_id"]: max(member["queue_entries"] or 0, self._peak_backlog.get(member["node_id"], 0))
            for member in members
            if member["standing"] == "catching_up"
        }

    # --- drawing -----------------------------------------------------------------------------

    def draw(self) -> RenderableType:
        """Render the current view."""
        seen = self._seen
        if seen is None:
            return Text(
                printable(self._trouble or f"connecting to {self._nodes.api.url} ..."),
                style="red" * bool(self._trouble),
            )
        master = master_of(seen.document)
        rows = [self._row(member, master, seen) for member in seen.document["members"]]
        members = table(_HEADINGS, rows)
        members.style = "dim" if self._stale_reason() else ""
        lines = [*notes(seen.document, only_troubles=True), Text("Press Ctrl-C to exit.", style="dim")]
        return Group(*self._head(seen, master), Text(), members, Text(), *lines)

    def _head(self, seen: PolledStatus, master: object) -> list[Text]:
        document = seen.document
        quorum = document["quorum"]
        if master is None:
            headline = Text(printable(f"NO QUORUM: {quorum['hindrance'] or needed(quorum)}"), style="bold red")
        else:
            headline = Text(f"master is node {master}, epoch {document['epoch_text']}; {needed(quorum)}", style="bold")
        summary = f"{document['cluster']}: {self._speed}; as node {document['node_id']} ({document['name']}) sees it"
        why = self._stale_reason()
        if not why:
            return [headline, Text(printable(summary))]
        age = short_duration(round(self._clock() - seen.at_s) * 1000)
        return [
            headline,
            Text(printable(summary)),
            Text(printable(f"STALE: last updated {age} ago. {why}"), style="bold red"),
        ]

    def _stale_reason(self) -> str:
        """Return why the displayed status is stale, or an empty string if it is current."""
        if self._trouble:
            return self._trouble
        requested_s = self._requested_s
        if requested_s is not None and self._clock() - requested_s > STALE_AFTER_S:
            return f"{self._nodes.api.url} has not responded yet"
        return ""

    def _row(self, member: MemberStatus, master: object, seen: PolledStatus) -> list[object]:
        node_id = member["node_id"]
        unknown = "" if member["queue_entries"] is not None else "?"
        return [
            f"{'*' if node_id == master else ''}{node_id}",
            member["name"],
            standing(member, master),
            self._progress(member, seen),
            queue_text(member) or unknown,
            ", ".join(member["vms"]),
        ]

    def _progress(self, member: MemberStatus, seen: PolledStatus) -> str:
        """Render the progress of a member's absence, or of its catch-up afterwards."""
        expected_ms, entries = member["expected_ms"], member["queue_entries"]
        if unplanned := fault_text.unplanned_text(member):
            return unplanned
        if member["kind"] and expected_ms:
            left_ms = max((member["remaining_ms"] or 0) - (self._clock() - seen.at_s) * 1000, 0)
            left = f"{short_duration(left_ms)} left" if left_ms else "expected back by now"
            return f"{bar(1 - left_ms / expected_ms)} {member['kind']}, {left}"
        if member["standing"] == "catching_up" and entries is not None:
            return f"{bar(1 - entries / max(self._peak_backlog.get(member['node_id'], 0), 1))} {entries} entries to go"
        return member["kind"] or ""


def show(nodes: Failover, interval_s: float, out: Console, explain: Callable[[CommandError], CommandError]) -> None:
    """Show the live view until Ctrl-C, then restore the terminal."""
    screen = StatusScreen(nodes)
    screen.explain = explain
    with signals_as_interrupt():
        live = Live(get_renderable=screen.draw, console=out, screen=True, refresh_per_second=DRAWS_PER_S)
        try:
            live.start()
            while True:
                screen.poll()
                time.sleep(interval_s)
        except KeyboardInterrupt:
            return
        finally:
            live.stop()
