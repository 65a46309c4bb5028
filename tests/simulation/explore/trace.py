"""The text format of counterexamples, for display, storage and replay.

Each line describes one event on one node. Lines that begin with ``#`` are comments. The events are:

* ``N restart``: Node N starts.
* ``N crash K``: N crashes. Its pending writes are lost if K is 0, and kept if K is 1.
* ``N up P``, ``N down P``: N's link to node P opens or closes.
* ``N receives P message``: A message from P arrives, possibly as a duplicate.
* ``N disk HOW K``: N, which is down, gets replacement disk K: an empty one (``wiped``), a copy from when the cluster
  settled (``reverted``), or its first disk (``original``).
* ``settled``: The cluster has settled, and the search starts here.
* ``N sync``: N's pending disk operations complete.
* ``N silence P ...``: A heartbeat timeout passes on N without a message from these nodes.
* ``N beat``: N's next heartbeat is due.
* ``N wake``: N resumes after a long pause.
* ``N submit K``: A client of N submits the scope's transaction K.
* ``N leave H``: A VM change begins on N. It is deferrable if H is 1.
* ``N end C``: N's VM change C ends.
* ``N move P``: An operator asks N for a handover to P.
* ``N change WHAT P``: An operator asks N to ``add`` or ``remove`` member P.
"""

from collections.abc import Iterable, Iterator

import attrs

from tests.simulation.explore.nodes import Event
from tests.simulation.explore.scopes import SCOPES, Scope
from tests.simulation.explore.search import Counterexample, SearchEvent
from tests.simulation.reports.formatting import message_text

#: The line in a trace file that separates the events that bring up the cluster from the steps of the search.
SETTLED = "settled"


class TraceError(ValueError):
    """A trace line is malformed, or does not match the nodes' behaviour."""


@attrs.frozen
class TraceLine:
    """One parsed line of a trace. For a delivery, ``sender`` and ``text`` identify the message."""

    number: int
    node_id: int
    event: Event
    sender: int = 0
    text: str = ""


@attrs.frozen
class SavedTrace:
    """A counterexample parsed from a trace file. ``what`` is the expected violation."""

    scope: Scope
    lines: tuple[TraceLine, ...]
    what: str


def text_of(event: SearchEvent) -> str:
    """Format an event as a trace line."""
    if event.packet is not None:
        packet = event.packet
        return f"{event.node_id} receives {packet.sender} {message_text(packet.message)}"
    # Peer identities and disk contents are omitted, because the replay derives them from earlier events.
    words = (each for each in (event.node_id, *event.event) if isinstance(each, (int, str)))
    return " ".join(map(str, words))


def written(found: Counterexample) -> str:
    """Format a counterexample as a complete trace file."""
    lines = [f"scope {found.scope.name}", f"# {found.scope.about}", "", "# The cluster settles."]
    lines += [*map(text_of, found.settling), SETTLED]
    for number, step in enumerate(found.steps, 1):
        lines += ["", f"# Step {number}.", *map(text_of, step)]
    return "\n".join([*lines, "", f"violation {found.what}", ""])


def shown(found: Counterexample) -> str:
    """Format a counterexample for display: the steps after the cluster was brought up, and the violation."""
    lines = [f"scope {found.scope.name}: {found.scope.about}", f"({len(found.settling)} events to settle the cluster)"]
    for number, step in enumerate(found.steps, 1):
        first, *rest = [text_of(event) for event in step] or ["(nothing)"]
        lines += [f"{number:3d}. node {first}", *(f"     node {each}" for each in rest)]
    return "\n".join([*lines, f"     {found.what}"])


def read(text: str) -> SavedTrace:
    """Parse a trace file.

    :raises TraceError: if a line is malformed or the scope is missing.
    """
    scope: Scope | None = None
    what = ""
    lines: list[TraceLine] = []
    for number, words in _words(text):
        if words[0] == "scope":
            scope = _scope(number, words)
        elif words[0] == "violation":
            what = " ".join(words[1:])
        elif words == [SETTLED]:
            lines.append(TraceLine(number, 0, (SETTLED,)))
        else:
            lines.append(_line(number, words))
    if scope is None:
        raise TraceError("the first line of a trace must be 'scope NAME'")
    return SavedTrace(scope, tuple(lines), what)


def _words(text: str) -> Iterator[tuple[int, list[str]]]:
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip() and not line.startswith("#"):
            yield number, line.split(" ")


def _scope(number: int, words: list[str]) -> Scope:
    name = words[1] if len(words) == 2 else ""
    if name not in SCOPES:
        raise TraceError(f"line {number}: unknown scope {name!r}; the scopes are: {', '.join(SCOPES)}")
    return SCOPES[name]


def _line(number: int, words: list[str]) -> TraceLine:
    try:
        if words[1] == "receives":
            return TraceLine(number, int(words[0]), ("receives",), int(words[2]), " ".join(words[3:]))
        if words[1] in ("disk", "change"):
            return TraceLine(number, int(words[0]), (words[1], words[2], int(words[3])))
        return TraceLine(number, int(words[0]), (words[1], *_numbers(words[2:])))
    except (IndexError, ValueError) as error:
        raise TraceError(f"line {number}: {' '.join(words)!r} is not a valid event") from error


def _numbers(words: Iterable[str]) -> tuple[int, ...]:
    return tuple(map(int, words))
