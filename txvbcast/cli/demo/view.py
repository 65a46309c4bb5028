"""The live display of ``vbcast demo``: each node's standing and the commit rate."""

import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import attrs
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.padding import Padding
from rich.text import Text

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import complete, read_status
from txvbcast.cli.demo.load import DemoLoad
from txvbcast.cli.output.tables import standing_text, table
from txvbcast.wire.status import MemberStatus, NodeStatus

#: Interval between two status requests to a node.
POLL_INTERVAL_S = 0.15
#: Refresh rate of the table on a terminal, and the interval between checks for a change on other outputs.
DRAWS_PER_S = 5.0
LINE_EVERY_S = 0.2
#: A status older than this is stale and is not displayed.
FRESH_S = 1.0
#: Window over which the commit rate is measured.
RATE_OVER_S = 1.0

#: Indentation of the text below a title.
_INDENT = 4

_HEADINGS = (">node", "process", "standing", "", ">follows", ">committed", ">commits/s", ">waiting")


@attrs.frozen
class StatusSample:
    """A node's status, with the monotonic time at which it was requested."""

    requested_s: float
    document: NodeStatus

    @property
    def is_fresh(self) -> bool:
        """Whether the status is recent enough to display."""
        return time.monotonic() - self.requested_s < FRESH_S


class StatusPoller:
    """Polls each node's status in a separate thread, so that a frozen node does not delay the other polls.

    :ivar samples: the latest status of each node, by node id.
    """

    def __init__(self, apis: Mapping[int, Api]) -> None:
        self.samples = dict.fromkeys(apis, StatusSample(-math.inf, complete({})))
        self._ended = threading.Event()
        self._threads = [threading.Thread(target=self._poll, args=pair, daemon=True) for pair in apis.items()]

    def start(self) -> None:
        """Start polling."""
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        """Stop polling."""
        self._ended.set()

    def fresh(self, since_s: float = 0.0) -> dict[int, NodeStatus]:
        """Return, by node id, the statuses that are recent and were requested after ``since_s``."""
        return {k: seen.document for k, seen in self.samples.items() if seen.is_fresh and seen.requested_s > since_s}

    def master(self) -> int | None:
        """Return the master that all responding nodes agree on, or None if there is none or they disagree."""
        masters = {document["master"] for document in self.fresh().values()}
        return masters.pop() if len(masters) == 1 else None

    def _poll(self, node_id: int, api: Api) -> None:
        with api.persistent() as node:
            while not self._ended.wait(POLL_INTERVAL_S):
                requested_s = time.monotonic()
                try:
                    document = read_status(node)
                except CommandError:
                    continue  # the node's last sample goes stale
                self.samples[node_id] = StatusSample(requested_s, document)


class View:
    """The demo's console output: a live status table and the narration.

    :ivar processes: the state of each node's process in one word, by node id.
    """

    def __init__(self, console: Console, poller: StatusPoller, load: DemoLoad, node_ids: Iterable[int]) -> None:
        self.console = console
        self.processes = dict.fromkeys(node_ids, "starting")
        self._poller = poller
        self._load = load
        self._began_s = time.monotonic()

    def title(self, text: str) -> None:
        """Print the heading of a step."""
        self.console.print()
        self.console.print(Text(text, style="bold"))

    def narrate(self, text: str, style: str = "") -> None:
        """Print a line of narration, indented below the heading."""
        self.console.print(Padding.indent(Text(text, style=style), _INDENT))

    @contextmanager
    def shown(self) -> Iterator[None]:
        """Display the cluster's status during the block: a live table on a terminal, otherwise one line per change."""
        if self.console.is_terminal and not self.console.is_dumb_terminal:
            live = Live(
                get_renderable=self._table,
                console=self.console,
                refresh_per_second=DRAWS_PER_S,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            with live:
                yield
            return
        ended = threading.Event()
        writer = threading.Thread(target=self._write_lines, args=(ended,), name="demo-lines", daemon=True)
        writer.start()
        try:
            yield
        finally:
            ended.set()
            writer.join()

    # --- internals ---------------------------------------------------------------------

    def _write_lines(self, ended: threading.Event) -> None:
        printed = ""
        while not ended.wait(LINE_EVERY_S):
            fresh = self._poller.fresh()
            nodes = ", ".join(_in_words(node_id, process, fresh) for node_id, process in self.processes.items())
            if not fresh or nodes == printed:
                continue
            printed = nodes
            try:
                self.narrate(f"[{time.monotonic() - self._began_s:.1f} s] nodes: {nodes}")
            except BrokenPipeError:
                return  # the main thread gets the same error on its next write, and stops the demo

    def _table(self) -> RenderableType:
        return Group(Text(), table(_HEADINGS, self._rows()), Text(self._total(), style="dim"), Text())

    def _total(self) -> str:
        now_s = time.monotonic()
        return f"{now_s - self._began_s:6.1f}s  {self._rate():3.0f} commits/s, {len(self._load.commits)} so far"

    def _rate(self, node_id: int | None = None) -> float:
        now_s = time.monotonic()
        latest = self._load.commits_of(now_s - RATE_OVER_S, now_s)
        return sum(node_id in (None, commit.by) for commit in latest) / RATE_OVER_S

    def _rows(self) -> list[list[object]]:
        fresh = self._poller.fresh()
        return [self._row(node_id, process, fresh) for node_id, process in self.processes.items()]

    def _row(self, node_id: int, process: str, fresh: Mapping[int, NodeStatus]) -> list[object]:
        member, is_master = _member_entry(node_id, fresh)
        own = fresh.get(node_id)
        return [
            node_id,
            process,
            standing_text(member["standing"] if member else ""),
            "master" if is_master else _time_left(member),
            (own["master"] or "") if own else "",
            own["committed"] if own else "",
            f"{self._rate(node_id):.0f}",
            self._load.waiting(node_id),
        ]


def _time_left(member: MemberStatus | None) -> str:
    """Format the remaining time of a member's announced absence, or return an empty string."""
    remaining_ms = member["remaining_ms"] if member else None
    return "" if remaining_ms is None else f"{remaining_ms / 1000:.1f}s left"


def _in_words(node_id: int, process: str, fresh: Mapping[int, NodeStatus]) -> str:
    member, is_master = _member_entry(node_id, fresh)
    notes = ", ".join(filter(None, (process if process != "running" else "", "master" if is_master else "")))
    return f"{node_id} {standing_text(member['standing']) if member else 'unknown'}{f' ({notes})' if notes else ''}"


def _member_entry(node_id: int, fresh: Mapping[int, NodeStatus]) -> tuple[MemberStatus | None, bool]:
    """Return the most authoritative information about a member, and whether it is the master.

    The response with the newest epoch is used. Among those, the master's response is preferred.
    """
    documents = sorted(
        fresh.values(), key=lambda document: (document["epoch"], document["master"] == document["node_id"])
    )
    for document in reversed(documents):
        for member in document["members"]:
            if member["node_id"] == node_id:
                return member, document["master"] == node_id
    return None, False
