"""Transition tables of the state machines, covering every input in every state.

The tables are derived from the machines, for ``docs/design/state-machines.md`` and for the test that no combination of
state and input is left undecided. Automat has no public introspection API, so this module uses its internals. Nothing
here depends on set order, so the page is the same under any hash seed.
"""

import enum
import inspect
import re
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs
from automat import TypeMachine

from txvbcast.core.base.states import CoordinatorPhase, MastershipRole, OwnState, ParticipantPhase
from txvbcast.core.node_states.standing import OwnInputs, OwnMachine, PeerInputs, PeerMachine
from txvbcast.core.terms.mastership import MastershipInputs, MastershipMachine
from txvbcast.core.transactions.flight_machines import (
    CoordinatorInputs,
    CoordinatorMachine,
    ParticipantInputs,
    ParticipantMachine,
)
from txvbcast.node.absence.deferrable_changes import AbsenceInputs, AbsenceMachine, AbsenceState
from txvbcast.node.databases.extra_snapshot_machine import ExtraSnapshotInputs, ExtraSnapshotMachine, ExtraSnapshotState
from txvbcast.sql.supervisor_machine import SupervisorInputs, SupervisorMachine, SupervisorState
from txvbcast.watcher.life_cycle import WatcherInputs, WatcherMachine, WatcherState

#: Automat's name for the output of a transition declared with ``.returns(None)``, which does nothing.
_NO_BEHAVIOUR = "returns(None)"


class Decision(enum.Enum):
    """How a state machine treats an input in a given state."""

    HANDLED = "handled"
    IGNORED = "ignored"
    FORBIDDEN = "forbidden"


@attrs.frozen
class Never:
    """A set of inputs that cannot occur in certain states, and the reason. Such an input indicates a bug."""

    states: tuple[str, ...]
    inputs: tuple[str, ...]
    why: str


@attrs.frozen(order=True)
class Cell:
    """One cell of a transition table: the effect of ``input`` in ``state``.

    :ivar to: the next state, or an empty string if the input is forbidden.
    """

    state: str
    input: str
    decision: Decision = attrs.field(order=False)
    to: str = ""


@attrs.frozen
class StateTable:
    """The complete transition table of one state machine.

    :ivar introduction: the description of the machine on the generated page.
    :ivar states: the machine's states, in display order.
    """

    name: str
    title: str
    introduction: str
    machine: TypeMachine[Any, Any]
    protocol: type
    states: tuple[str, ...]
    never: tuple[Never, ...]

    @property
    def inputs(self) -> Mapping[str, str]:
        """The description of each input, in declaration order."""
        members = vars(self.protocol).items()
        return {name: _line(each) for name, each in members if inspect.isfunction(each) and not name.startswith("__")}

    @property
    def known_states(self) -> frozenset[str]:
        """The states that the Automat machine defines. ``states`` must list the same ones."""
        return frozenset(state.name for state in self.machine.__automat_automaton__.states())

    @property
    def first_state(self) -> str:
        """The machine's initial state."""
        return self.machine.__automat_automaton__.initialState.name

    @property
    def transitions(self) -> tuple[Cell, ...]:
        """The transitions that the Automat machine defines, sorted."""
        return tuple(
            sorted(
                _transition(state.name, name, to.name, [output.name for output in outputs])
                for state, name, to, outputs in self.machine.__automat_automaton__.allTransitions()
            )
        )

    @property
    def cells(self) -> tuple[Cell, ...]:
        """All cells of the table, sorted: the transitions and the forbidden inputs."""
        forbidden = [
            Cell(state, name, Decision.FORBIDDEN)
            for never in self.never
            for state in never.states
            for name in never.inputs
        ]
        return tuple(sorted([*self.transitions, *forbidden]))

    def at(self, state: str, core: object) -> Any:
        """Return an instance of the machine that starts in ``state``."""
        states: dict[str, Any] = {known.name: known for known in self.machine.__automat_automaton__.states()}
        return self.machine(core, states[state])


def _line(method: object) -> str:
    """Return a method's docstring as one line of Markdown."""
    text = " ".join((inspect.getdoc(method) or "").split())
    return re.sub(r"``([^`]*)``", r"`\1`", text)


def _transition(state: str, name: str, to: str, outputs: Sequence[str]) -> Cell:
    ignored = state == to and all(output == _NO_BEHAVIOUR for output in outputs)
    return Cell(state, name, Decision.IGNORED if ignored else Decision.HANDLED, to)


# --- forbidden inputs --------------------------------------------------------------------

_COORDINATOR_LATER = (
    "voted", "excused", "expired", "sent_again", "dispatched", "dispatched_here", "everywhere", "fenced", "passed_over",
    "rolled_back", "withdrawn", "some_expired",
)  # fmt: skip

FORBIDDEN: Mapping[str, tuple[Never, ...]] = {
    "PeerMachine": (),
    "OwnMachine": (
        Never(
            ("returning", "catching_up", "normal"),
            ("changes_over",),
            "The first VM change moves the node to `leaving` or `inactive`. Until the last change ends, the only "
            "transition from those states is `cleared`, which leads to `inactive`.",
        ),
        Never(
            ("returning", "catching_up", "normal", "inactive"),
            ("cleared",),
            "Only a node in `leaving` waits for its outstanding flights and its handover to finish.",
        ),
        Never(
            ("returning", "catching_up", "normal", "inactive"),
            ("_was_announced", "_was_silent"),
            "The machine sends this input to itself on `changes_over` in `leaving`, and handles it immediately.",
        ),
    ),
    "CoordinatorMachine": (
        Never(
            ("voting",),
            ("dispatched", "dispatched_here"),
            "The master orders a 2pc or 3pc flight only after DECIDE, which is sent on the transition to `decided`. A "
            "broadcast flight starts in `decided`.",
        ),
        Never(
            ("applied",),
            ("dispatched", "dispatched_here", "fenced"),
            "A flight is applied only once, and only flights that are not yet in the log can be fenced.",
        ),
        Never(
            ("decided", "applied"),
            ("_settled", "_refused"),
            "The machine sends this input to itself at most once, in `voting`, and handles it immediately.",
        ),
        Never(
            ("done",),
            (*_COORDINATOR_LATER, "_settled", "_refused"),
            "A finished flight is removed from the coordinator's list before the next input.",
        ),
        Never(
            ("voting", "applied"),
            ("passed_over",),
            "After installing a snapshot, the node sends this input only to flights in `decided`.",
        ),
        Never(
            ("decided", "applied"),
            ("withdrawn",),
            "A transaction returns to its node only during the vote, because a decided one may commit.",
        ),
    ),
    "ParticipantMachine": (
        Never(
            ("held", "voted"),
            ("prepared",),
            "The resource managers' vote is passed to the machine only while it is in `preparing`.",
        ),
        Never(
            ("over",),
            ("asked", "dispatched", "released"),
            "A finished flight is removed from the participant's list before the next input.",
        ),
    ),
    "MastershipMachine": (
        Never(
            ("probing", "claiming", "starting", "master", "handing_over"),
            ("suspect",),
            "Only a follower monitors the master's heartbeats.",
        ),
        Never(
            ("follower", "claiming", "starting", "master", "handing_over"),
            ("probe_timed_out",),
            "A pre-vote can be abandoned only while it is in progress.",
        ),
        Never(
            ("starting", "master", "handing_over"),
            ("claim",),
            "A master steps down before it starts another election.",
        ),
        Never(
            ("follower", "probing", "starting", "master", "handing_over"),
            ("won",),
            "Only a candidate can win an election. A late result from an abandoned election is discarded.",
        ),
        Never(
            ("follower", "probing", "claiming", "master", "handing_over"),
            ("opened",),
            "Only a starting master waits for a majority to adopt its log.",
        ),
        Never(
            ("follower", "probing", "claiming", "handing_over"),
            ("hand_over",),
            "Only a master can hand over, and only once.",
        ),
        Never(
            ("follower", "probing", "claiming", "starting", "master"),
            ("handed",),
            "This input completes a handover. It is not sent if the node has already left `handing_over`.",
        ),
    ),
    "AbsenceMachine": (
        Never(
            ("announced", "cleared", "ended"),
            ("announce",),
            "Only a queued absence is announced: at its start, in its turn or at its deadline.",
        ),
        Never(("queued",), ("withdraw",), "Responses and the log order are checked only in `announced`."),
    ),
    "ExtraSnapshotMachine": (
        Never(("dumping",), ("schedule", "begin"), "A node takes one snapshot at a time, and then schedules the next."),
    ),
    "SupervisorMachine": (
        Never(("idle", "active", "committing", "restoring"), ("started",), "Each start creates a new supervisor."),
        Never(
            ("starting", "committing", "restoring", "stopped"),
            ("commit", "restore"),
            "The node makes these calls one at a time, after `start` and before `stop`.",
        ),
        Never(("starting", "idle", "active"), ("ended",), "Only a commit or restore in progress can end."),
        Never(("stopped",), ("tick", "stop"), "The timer is cancelled, and a second `stop` returns at once."),
    ),
    "WatcherMachine": (
        Never(
            ("idle", "announcing", "held", "closed", "ending", "ended"),
            ("admit",),
            "The member's standing is assessed once for each operation.",
        ),
        Never(
            ("idle", "begun", "held", "closed", "ending", "ended"),
            ("announced",),
            "A response counts only if the state has not changed since its request.",
        ),
        Never(
            ("idle", "begun", "announcing", "held", "closed", "ended"),
            ("accepted",),
            "Ends are sent only while no operation is in progress, and only the first response counts.",
        ),
        Never(
            ("idle", "begun", "closed", "ending", "ended"),
            ("lapsed",),
            "Only an operation that the watcher announces can lose its announcement.",
        ),
        Never(("idle", "closed", "ending", "ended"), ("close",), "Only an operation in progress is closed, and once."),
        Never(("idle", "begun", "announcing", "held"), ("forget",), "An operation that may be announced needs an end."),
    ),
}

# --- the machines ------------------------------------------------------------------------


STATE_TABLES: tuple[StateTable, ...] = (
    StateTable(
        "PeerMachine",
        "Member standing",
        "Every node runs one of these machines for each member, including itself "
        "(`txvbcast/core/node_states/standing.py`). It has two sources of input: the member's announcements, which "
        "take effect immediately, and the log, which is authoritative. A log entry about an older absence does not "
        "override a newer announcement, and a late or duplicate announcement has no effect. Both cases are filtered "
        "out before they reach the machine.",
        PeerMachine,
        PeerInputs,
        ("normal", "inactive", "catching_up", "failed"),
        FORBIDDEN["PeerMachine"],
    ),
    StateTable(
        "OwnMachine",
        "Own state",
        "This machine tracks a node's own absences (`txvbcast/core/node_states/standing.py`). A "
        "newly started node considers itself absent until the log or the master says otherwise. In `leaving`, the node "
        "still votes and stores entries while it finishes its own flights and hands over mastership. In `inactive`, it "
        "ignores other nodes' reports about it until its last VM change ends. Other nodes know only four standings: "
        "they see `leaving` as `normal` and `returning` as `catching_up`.",
        OwnMachine,
        OwnInputs,
        tuple(state.value for state in OwnState),
        FORBIDDEN["OwnMachine"],
    ),
    StateTable(
        "CoordinatorMachine",
        "Flight coordinator",
        "A node runs one of these machines for each flight that it proposes, from the proposal to the last response "
        "(`txvbcast/core/transactions/flight_machines.py`). A flight that needs no votes starts in `decided`. Clients "
        "learn of the commit on the transition to `done`. In 3pc mode that happens when every normal member has stored "
        "the flight, and otherwise when this node has applied it. If a flight is fenced, its transactions are proposed "
        "again.",
        CoordinatorMachine,
        CoordinatorInputs,
        tuple(state.value for state in CoordinatorPhase),
        FORBIDDEN["CoordinatorMachine"],
    ),
    StateTable(
        "ParticipantMachine",
        "Flight participant",
        "A node runs one of these machines for each 2pc or 3pc proposal that it holds and has not yet applied, "
        "including its own (`txvbcast/core/transactions/flight_machines.py`). It asks the resource managers to vote "
        "only while it is normal or leaving, or if the flight is its own. The managers see these "
        "[sequences](../development/resource-managers.md#call-sequences).",
        ParticipantMachine,
        ParticipantInputs,
        tuple(state.value for state in ParticipantPhase),
        FORBIDDEN["ParticipantMachine"],
    ),
    StateTable(
        "MastershipMachine",
        "Mastership",
        "This machine tracks a node's role in elections (`txvbcast/core/terms/mastership.py`). "
        "`txvbcast/core/elections/election.py` decides when to suspect the master, claim an epoch or hand over; safety "
        "does not depend on that timing. A node orders flights as soon as it is `starting`. It commits entries, orders "
        "standing changes and serves linearizable reads only once it is `master`.",
        MastershipMachine,
        MastershipInputs,
        tuple(state.value for state in MastershipRole),
        FORBIDDEN["MastershipMachine"],
    ),
    StateTable(
        "AbsenceMachine",
        "Absence",
        "A node runs one of these machines, outside the core, for each VM change that is reported to it "
        "(`txvbcast/node/absence/deferrable_changes.py`). The change waits for an absence slot in `queued`, and for "
        "the cluster's response in `announced`. In `cleared`, it may proceed.",
        AbsenceMachine,
        AbsenceInputs,
        tuple(state.value for state in AbsenceState),
        FORBIDDEN["AbsenceMachine"],
    ),
    StateTable(
        "ExtraSnapshotMachine",
        "Extra snapshot",
        "Each node runs one of these machines (`txvbcast/node/databases/extra_snapshot_machine.py`). An extra snapshot "
        "dumps the databases for the first time, or for a backup or a new member. In `merging`, further requests wait "
        "until the previous dump has left the disk.",
        ExtraSnapshotMachine,
        ExtraSnapshotInputs,
        tuple(state.value for state in ExtraSnapshotState),
        FORBIDDEN["ExtraSnapshotMachine"],
    ),
    StateTable(
        "SupervisorMachine",
        "SQL supervisor",
        "Each SQL manager runs one of these machines (`txvbcast/sql/supervisor_machine.py`). A tick tests the database "
        "in `idle`, and during an outage also in `active`. In `starting` and `restoring`, a slow call is no outage.",
        SupervisorMachine,
        SupervisorInputs,
        tuple(state.value for state in SupervisorState),
        FORBIDDEN["SupervisorMachine"],
    ),
    StateTable(
        "WatcherMachine",
        "Watcher",
        "A [watcher](absences.md#watchers) runs one of these machines for each guest and kind of VM change "
        "(`txvbcast/watcher/life_cycle.py`). It sends announcements in `announcing`, extensions in `held` and ends in "
        "`ending`, until a node accepts one.",
        WatcherMachine,
        WatcherInputs,
        tuple(state.value for state in WatcherState),
        FORBIDDEN["WatcherMachine"],
    ),
)

# --- the page ----------------------------------------------------------------------------

_HEAD = """\
# State machines

<!-- Generated from state_tables.py: TXVBCAST_REWRITE_DOCS=1 scripts/test tests.sim.test_state_tables -->

Eight small [Automat](https://github.com/glyph/automat) state machines determine a node's behaviour, and a ninth a
watcher's. Each diagram shows the inputs that change the state, to the right of their arrows. The initial state has a
thick border.

Each table has a row for every input and a column for every state. A cell contains one of the following:

- a **state** in bold: the machine handles the input and moves to that state.
- handled: the machine handles the input and stays in its state.
- ignored: the input is expected in that state and deliberately has no effect.
- nothing: the input cannot occur in that state. If it does occur, that is a bug and the node stops. `FORBIDDEN` in
  `tests/simulation/reports/state_tables.py` gives the reason for each such cell.

The machine sends inputs whose names begin with `_` to itself.
"""
_LINE_CHARS_MAX = 120


def page() -> str:
    """Return the text of ``docs/design/state-machines.md``."""
    return "\n".join([_HEAD, *(_section(table) for table in STATE_TABLES)])


def _section(table: StateTable) -> str:
    cells = {(cell.state, cell.input): cell for cell in table.cells}
    heads = ("input", *(f"`{state}`" for state in table.states), "meaning")
    rows = (
        (f"`{name}`", *(_text(cells[state, name]) for state in table.states), meaning)
        for name, meaning in table.inputs.items()
    )
    parts = [
        f"## {table.title}",
        _wrapped(f"`{table.name}` starts in `{table.first_state}`. {table.introduction}"),
        f"![The states and transitions of {table.name}](../images/state-machines/{table.name}.svg)",
        _table(heads, rows),
    ]
    return "\n\n".join(parts) + "\n"


def _wrapped(text: str) -> str:
    return textwrap.fill(text, _LINE_CHARS_MAX, break_long_words=False, break_on_hyphens=False)


def _text(cell: Cell) -> str:
    if cell.decision is Decision.FORBIDDEN:
        return ""
    if cell.decision is Decision.IGNORED:
        return "ignored"
    return "handled" if cell.to == cell.state else f"**{cell.to}**"


def _table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [heads, tuple("---" for _ in heads), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
