"""The log commands and the replicated records of cluster-wide actions (``docs/design/actions.md``).

Only nodes create these commands: the client-facing ports reject transactions for :data:`ACTIONS_MANAGER`.
"""

from enum import StrEnum
from typing import Annotated, Final, Union

import msgspec

from txvbcast.config.actions import ACTION_NAME
from txvbcast.wire.messages import Count, NodeId

#: The name of the built-in resource manager for actions.
ACTIONS_MANAGER: Final = "(actions)"
#: The maximum size of a run's input.
INPUT_BYTES_MAX: Final = 1 << 20
#: The problem in the alarm of a host whose commands a recovery has cancelled. Stored records hold it.
NO_RESULT: Final = "no result is recorded: the cluster was restored or recovered, and may have lost log entries"
#: The problem of a host that has lost the effects of a run. Stored records hold it.
ROLLED_BACK: Final = "undone, because the host's disk was rolled back to a time before this command had finished"

#: The name of an action, or the ID of a run.
Name = Annotated[str, msgspec.Meta(pattern=ACTION_NAME.pattern)]


class _Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class RunState(StrEnum):
    """The state of the vote on a run. Every state except VOTING is final."""

    VOTING = "voting"
    COMMITTED = "committed"
    #: A host refused.
    VETOED = "vetoed"
    #: The vote ended without a result, for example because it timed out.
    ABORTED = "aborted"
    #: A dry run would have committed.
    PASSED = "passed"


class HostState(StrEnum):
    """The progress of one host in a run."""

    WAITING = "waiting"
    CHECKED = "checked"
    REFUSED = "refused"
    APPLIED = "applied"
    FAILED = "failed"
    #: The host has run its ``abort`` command.
    ABORTED = "aborted"
    SKIPPED = "skipped"
    #: The run was no longer kept for the host, which had fallen too far behind.
    DROPPED = "dropped"
    #: The host's result may have been among the log entries that a restore or a forced quorum has lost.
    UNKNOWN = "unknown"
    #: The host left the cluster, or became a witness, before it had finished.
    REMOVED = "removed"


class CommandResult(_Record, frozen=True):
    """The result of a ``check``, ``apply`` or ``abort`` command on one host.

    :ivar problem: why the command failed, or an empty string if it succeeded.
    :ivar exit_status: None if the command was not started or was terminated by a signal.
    :ivar output: the end of its standard output and standard error.
    """

    problem: str = ""
    exit_status: int | None = None
    output: str = ""


# --- commands ---


class RunRequest(_Record, frozen=True):
    """The parameters of a run, as its caller chose them.

    :ivar args: the name and the value of each argument, sorted by name.
    """

    id: Name
    action: Name
    input: Annotated[bytes, msgspec.Meta(max_length=INPUT_BYTES_MAX)] = b""
    args: tuple[tuple[str, str], ...] = ()
    dry_run: bool = False


class ProposeRun(_Record, frozen=True, tag="propose"):
    """Opens the vote on a run.

    :ivar user: the caller's name; empty if the caller has all permissions without one.
    :ivar began_unix_ms: the time of the proposal, for display only.
    :ivar vote_timeout_ms: the time after which the master aborts the vote.
    :ivar present: the hosts that are normal.
    """

    request: RunRequest
    user: str
    began_unix_ms: Count
    vote_timeout_ms: Count
    present: tuple[NodeId, ...]


class HostReport(_Record, frozen=True, tag="report"):
    """Records a host's vote on a run, or the result of its ``apply`` or ``abort`` command.

    :ivar seq: the log entry that proposed the run. It tells apart runs that were given the same ID.
    :ivar retries: the host's number of retries when it started the command.
    :ivar result: None if the host ran no command.
    :ivar needs_abort: whether the host has an ``abort`` command to run if the run does not commit.
    """

    run: Name
    seq: Count
    node_id: NodeId
    retries: Count
    state: HostState
    result: CommandResult | None = None
    needs_abort: bool = False


class CommitRun(_Record, frozen=True, tag="commit"):
    """Commits a run, or passes a dry run, provided that all hosts in ``present`` have voted yes.

    :ivar hosts: all hosts, including absent ones.
    """

    run: Name
    seq: Count
    present: tuple[NodeId, ...]
    hosts: tuple[NodeId, ...]


class AbortRun(_Record, frozen=True, tag="abort"):
    """Ends the vote on a run without committing it."""

    run: Name
    seq: Count
    reason: str


class RetryRun(_Record, frozen=True, tag="retry"):
    """Repeats a committed run on those of ``hosts`` where it failed, or that joined after it."""

    run: Name
    hosts: tuple[NodeId, ...]


class DismissAlarms(_Record, frozen=True, tag="dismiss"):
    """Clears the alarms of an action, and leaves its runs unchanged."""

    action: Name


class DeclarePolicies(_Record, frozen=True, tag="policies"):
    """Records a host's ``missed`` settings, so that they are known while it is absent.

    :ivar missed: the setting of each of the host's actions.
    :ivar hosts: all hosts. The policies of other nodes are deleted.
    """

    node_id: NodeId
    missed: dict[Name, str]
    hosts: tuple[NodeId, ...]


class ReportLoss(_Record, frozen=True, tag="loss"):
    """Turns a host's successful results of one action into failures, because its disk was rolled back.

    :ivar results: the reports that no longer hold. One whose run has since been retried has no effect.
    """

    results: tuple[HostReport, ...]


ActionCommand = Union[ProposeRun, HostReport, CommitRun, AbortRun, RetryRun, DismissAlarms, DeclarePolicies, ReportLoss]


# --- replicated records ---


class HostRecord(_Record, frozen=True):
    """One host's part in a run.

    :ivar missed: whether the run committed without this host's vote.
    :ivar check: the result of ``check``.
    :ivar result: the result of ``apply`` or, if the run did not commit, of ``abort``.
    """

    node_id: int
    state: HostState = HostState.WAITING
    retries: int = 0
    missed: bool = False
    needs_abort: bool = False
    check: CommandResult | None = None
    result: CommandResult | None = None


class RunRecord(_Record, frozen=True):
    """A run of an action.

    :ivar seq: the log entry that proposed it.
    :ivar hosts: the hosts that take part, sorted by node ID.
    :ivar reason: why the run was vetoed or aborted.
    """

    proposal: ProposeRun
    seq: int
    hosts: tuple[HostRecord, ...]
    state: RunState = RunState.VOTING
    reason: str = ""

    @property
    def id(self) -> str:
        """The run's ID."""
        return self.proposal.request.id

    @property
    def action(self) -> str:
        """The name of the run's action."""
        return self.proposal.request.action

    def host(self, node_id: int) -> HostRecord | None:
        """Return the record of a host, or None if the host takes no part in this run."""
        return next((host for host in self.hosts if host.node_id == node_id), None)

    def is_pending(self, host: HostRecord) -> bool:
        """Return whether ``host`` has yet to report something about this run."""
        if host.state is HostState.CHECKED:
            return host.needs_abort or self.state in (RunState.VOTING, RunState.COMMITTED)
        return host.state is HostState.WAITING

    def has_failed(self, host: HostRecord) -> bool:
        """Return whether this run has committed, and ``host`` will not apply it without a retry."""
        failures = (HostState.REFUSED, HostState.FAILED, HostState.DROPPED, HostState.UNKNOWN)
        return self.state is RunState.COMMITTED and host.state in failures


class HostAlarm(_Record, frozen=True):
    """The reasons why a host may differ from the others with respect to one action.

    :ivar failed_run: the run that the host failed to apply; empty if there is none, or if a later one has succeeded.
    :ivar problem: the reason for that failure, without the command's output.
    :ivar dropped: the number of committed runs that were dropped before the host could apply them.
    """

    node_id: int
    failed_run: str = ""
    problem: str = ""
    dropped: int = 0


# --- records on a host's own disk ---


class Attempts(_Record, frozen=True):
    """The number of times that a host has started the command of its latest step.

    :ivar step: the run's ID and seq, the host's node ID and number of retries, and the kind of command.
    """

    step: tuple[str, int, int, int, str]
    count: int


class StartedCheck(_Record, frozen=True):
    """A ``check`` command that may still need ``abort``.

    :ivar proposal: the input and the variables for ``abort``, which the replicated state may no longer have by then.
    :ivar seq: the log entry that proposed the run.
    """

    proposal: ProposeRun
    seq: int
    node_id: int
    retries: int

    @property
    def key(self) -> tuple[str, int, int, int]:
        """The values of :attr:`Attempts.step` that the check shares with its ``apply`` and ``abort``."""
        return self.proposal.request.id, self.seq, self.node_id, self.retries


_encoder = msgspec.msgpack.Encoder()
_commands: msgspec.msgpack.Decoder[ActionCommand] = msgspec.msgpack.Decoder(ActionCommand)


def encode_command(command: ActionCommand) -> bytes:
    """Encode ``command`` as a transaction payload."""
    return _encoder.encode(command)


def decode_command(payload: bytes) -> ActionCommand | None:
    """Decode a transaction payload. Return None if it is not a valid command."""
    try:
        return _commands.decode(payload)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
