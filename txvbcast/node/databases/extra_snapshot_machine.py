"""The state machine of the extra snapshots, which a node takes only to dump its databases."""

from enum import Enum
from typing import Protocol

import attrs
from automat import TypeMachine, TypeMachineBuilder


class ExtraSnapshotState(Enum):
    """The states of a node's extra snapshots, which run one at a time."""

    IDLE = "idle"
    SCHEDULED = "scheduled"  # the core has yet to choose the seq
    DUMPING = "dumping"
    MERGING = "merging"  # the previous dump is leaving the disk


class ExtraSnapshotInputs(Protocol):
    """The inputs of the machine. The end of a regular snapshot is an input too."""

    def schedule(self) -> None:
        """The node asks the core for an extra snapshot."""

    def unschedule(self) -> None:
        """The core has responded, or the node has withdrawn its request."""

    def begin(self) -> None:
        """An extra snapshot begins, possibly in place of a regular one."""

    def saved(self) -> None:
        """A snapshot is on disk."""

    def failed(self, problem: str) -> None:
        """A snapshot has failed, or does not fit on the disk."""

    def displaced(self) -> None:
        """The work has given way to a received snapshot, a rewrite or the node's shutdown."""

    def merged(self) -> None:
        """No merge is left for which a requested dump must wait."""


@attrs.define(eq=False)
class DumpAttempts:
    """The machine's data. Attempts are numbered, so that a request can tell which of them began after it.

    :ivar begun: the number of the latest attempt.
    :ivar saved: the latest attempt that has succeeded.
    :ivar failed: the latest attempt that has failed.
    :ivar problem: why that attempt has failed.
    """

    state: ExtraSnapshotState = ExtraSnapshotState.IDLE
    begun: int = 0
    saved: int = 0
    failed: int = 0
    problem: str = ""


def _extra_snapshot_machine() -> TypeMachine[ExtraSnapshotInputs, DumpAttempts]:
    builder = TypeMachineBuilder(ExtraSnapshotInputs, DumpAttempts)
    idle, scheduled, dumping, merging = (builder.state(state.value) for state in ExtraSnapshotState)

    for state in (idle, scheduled, merging):
        state.upon(ExtraSnapshotInputs.saved).loop().returns(None)
        state.upon(ExtraSnapshotInputs.failed).loop().returns(None)
    for state in (idle, scheduled):
        state.upon(ExtraSnapshotInputs.displaced).loop().returns(None)
    for state in (idle, scheduled, dumping):
        state.upon(ExtraSnapshotInputs.merged).loop().returns(None)
    for state in (idle, dumping, merging):
        state.upon(ExtraSnapshotInputs.unschedule).loop().returns(None)
    scheduled.upon(ExtraSnapshotInputs.schedule).loop().returns(None)

    @idle.upon(ExtraSnapshotInputs.schedule).to(scheduled)
    @merging.upon(ExtraSnapshotInputs.schedule).to(scheduled)
    def on_scheduled(inputs: ExtraSnapshotInputs, attempts: DumpAttempts) -> None:
        attempts.state = ExtraSnapshotState.SCHEDULED

    @idle.upon(ExtraSnapshotInputs.begin).to(dumping)
    @scheduled.upon(ExtraSnapshotInputs.begin).to(dumping)
    @merging.upon(ExtraSnapshotInputs.begin).to(dumping)
    def on_begun(inputs: ExtraSnapshotInputs, attempts: DumpAttempts) -> None:
        attempts.state = ExtraSnapshotState.DUMPING
        attempts.begun += 1

    @dumping.upon(ExtraSnapshotInputs.saved).to(merging)
    def on_saved(inputs: ExtraSnapshotInputs, attempts: DumpAttempts) -> None:
        attempts.state, attempts.saved = ExtraSnapshotState.MERGING, attempts.begun

    @dumping.upon(ExtraSnapshotInputs.failed).to(idle)
    def on_failed(inputs: ExtraSnapshotInputs, attempts: DumpAttempts, problem: str) -> None:
        attempts.state, attempts.failed, attempts.problem = ExtraSnapshotState.IDLE, attempts.begun, problem

    @dumping.upon(ExtraSnapshotInputs.displaced).to(idle)
    def on_displaced(inputs: ExtraSnapshotInputs, attempts: DumpAttempts) -> None:
        attempts.state = ExtraSnapshotState.IDLE
        attempts.begun -= 1  # the next attempt serves the same requests

    @scheduled.upon(ExtraSnapshotInputs.unschedule).to(idle)
    @merging.upon(ExtraSnapshotInputs.merged).to(idle)
    @merging.upon(ExtraSnapshotInputs.displaced).to(idle)
    def on_idle(inputs: ExtraSnapshotInputs, attempts: DumpAttempts) -> None:
        attempts.state = ExtraSnapshotState.IDLE

    return builder.build()


ExtraSnapshotMachine = _extra_snapshot_machine()
