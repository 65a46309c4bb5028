"""The state machine that decides when a supervisor checks its database, and which calls may take any time."""

from enum import Enum
from typing import Protocol

from automat import TypeMachine, TypeMachineBuilder


class SupervisorState(Enum):
    """The states of a :class:`~txvbcast.sql.supervisor.Supervisor`."""

    STARTING = "starting"
    IDLE = "idle"
    ACTIVE = "active"  # a call has succeeded since the last tick
    COMMITTING = "committing"
    RESTORING = "restoring"
    STOPPED = "stopped"


class SupervisorInputs(Protocol):
    """The inputs of a supervisor's state machine."""

    def started(self) -> None:
        """The database has been opened, and its position is known."""

    def commit(self) -> None:
        """A commit begins, and is repeated until it succeeds."""

    def restore(self) -> None:
        """A restore begins, and is repeated until it succeeds."""

    def ended(self) -> None:
        """The commit or restore has ended."""

    def succeeded(self) -> None:
        """A call in the database's thread has succeeded."""

    def tick(self) -> None:
        """The periodic timer has fired."""

    def stop(self) -> None:
        """The node is stopping."""


class SupervisorCore(Protocol):
    """The parts of the supervisor that its machine uses."""

    state: SupervisorState
    outage: str

    def check(self) -> None:
        """Test the database, unless a call is pending."""

    def abandon_calls(self) -> None:
        """Stop the timer, and make the pending calls fail."""


def _supervisor_machine() -> TypeMachine[SupervisorInputs, SupervisorCore]:
    builder = TypeMachineBuilder(SupervisorInputs, SupervisorCore)  # type: ignore[type-abstract]
    starting, idle, active, committing, restoring, stopped = (builder.state(state.value) for state in SupervisorState)

    for state in (starting, committing, restoring):  # a check that passes would end the outage of their own retries
        state.upon(SupervisorInputs.tick).loop().returns(None)
    for state in (starting, active, committing, restoring, stopped):
        state.upon(SupervisorInputs.succeeded).loop().returns(None)
    stopped.upon(SupervisorInputs.started).loop().returns(None)
    stopped.upon(SupervisorInputs.ended).loop().returns(None)

    @starting.upon(SupervisorInputs.started).to(active)
    @idle.upon(SupervisorInputs.succeeded).to(active)
    @committing.upon(SupervisorInputs.ended).to(active)
    @restoring.upon(SupervisorInputs.ended).to(active)
    def on_active(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.state = SupervisorState.ACTIVE

    @idle.upon(SupervisorInputs.commit).to(committing)
    @active.upon(SupervisorInputs.commit).to(committing)
    def on_commit(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.state = SupervisorState.COMMITTING

    @idle.upon(SupervisorInputs.restore).to(restoring)
    @active.upon(SupervisorInputs.restore).to(restoring)
    def on_restore(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.state = SupervisorState.RESTORING

    @active.upon(SupervisorInputs.tick).to(idle)
    def on_tick_after_call(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.state = SupervisorState.IDLE
        if core.outage:
            core.check()

    @idle.upon(SupervisorInputs.tick).loop()
    def on_idle_tick(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.check()

    @starting.upon(SupervisorInputs.stop).to(stopped)
    @idle.upon(SupervisorInputs.stop).to(stopped)
    @active.upon(SupervisorInputs.stop).to(stopped)
    @committing.upon(SupervisorInputs.stop).to(stopped)
    @restoring.upon(SupervisorInputs.stop).to(stopped)
    def on_stop(inputs: SupervisorInputs, core: SupervisorCore) -> None:
        core.state = SupervisorState.STOPPED
        core.abandon_calls()

    return builder.build()


SupervisorMachine = _supervisor_machine()
