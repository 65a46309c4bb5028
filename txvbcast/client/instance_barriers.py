"""Barriers on the instances of external resource managers that a client serves.

A node answers an instance's poll only if it has work, so an idle instance's position lags behind the log. A barrier
therefore asks for the seq of the manager's own last transaction, which the polls reach in any case.
"""

from collections.abc import Callable

from txvbcast.client import forks
from txvbcast.client.external_manager import ExternalManagerRunner
from txvbcast.client.recipes import Flow, QueryStep
from txvbcast.errors import NoQuorum
from txvbcast.interfaces import ResourceManager
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire


class ServedInstances:
    """The instances that a client serves, and those that have stopped since it began to serve one of their name."""

    def __init__(self) -> None:
        self._runners: dict[tuple[int, int], ExternalManagerRunner] = {}  # by process, and identity of the manager

    def add(self, runner: ExternalManagerRunner) -> None:
        """Record that the client begins to serve an instance."""
        self._runners[forks.current_process(), id(runner.manager)] = runner
        for key, earlier in self._runners.copy().items():
            if earlier.rm == runner.rm and earlier.stop_reason:
                self._runners.pop(key, None)

    def find(self, manager: ResourceManager) -> ExternalManagerRunner | None:
        """Return the runner of ``manager``, or None. An instance of a parent process does not count."""
        return self._runners.get((forks.current_process(), id(manager)))


class InstanceBarrier:
    """One wait until an instance has applied every transaction that was committed before.

    ``serve`` may begin after the barrier, because it usually runs in another thread or task.

    :param now_s: the client's clock.
    :raises TypeError: ``manager`` has no name, or the timeout is not a number.
    :raises ValueError: the timeout is not positive.
    """

    def __init__(
        self, instances: ServedInstances, manager: ResourceManager, timeout_s: float, now_s: Callable[[], float]
    ) -> None:
        if not isinstance(rm := getattr(manager, "name", None), str):
            raise TypeError(f"manager must be the object that is passed to serve(), got {type(manager).__name__}")
        self._timeout_s = arguments.seconds("the timeout", timeout_s)
        self.deadline_s = now_s() + self._timeout_s
        self._instances = instances
        self._manager = manager
        self._rm = rm
        self._target: int | None = None
        self._runner = instances.find(manager)

    @property
    def runner(self) -> ExternalManagerRunner | None:
        """The instance's runner, or None until ``serve`` has begun."""
        self._runner = self._instances.find(self._manager) or self._runner
        return self._runner

    def find_target(self) -> Flow[None]:
        """Read the seq that the instance must reach, linearizably."""
        if self.is_over():
            return
        last: wire.LastSeq = yield QueryStep(wire.AskLastSeq(1, self._rm, 1), self._timeout_s)
        self._target = last.seq

    def is_over(self) -> bool:
        """Return whether the instance has reached the target, or has stopped."""
        runner = self.runner
        return runner is not None and (bool(runner.stop_reason) or self._has_reached(runner.position))

    def _has_reached(self, position: int | None) -> bool:
        return position is not None and self._target is not None and position >= self._target

    def result(self) -> int:
        """Return the instance's position, after the wait.

        :raises NoQuorum: the instance has stopped, or has not reached the target.
        """
        if (runner := self.runner) is None:
            cause = "this client does not serve that object in this process; pass it to serve()"
        elif runner.stop_reason:
            cause = runner.stop_reason
        elif (position := runner.position) is None:
            cause = "no node has responded to it in time"
        elif self._has_reached(position):
            return position
        else:
            cause = f"it has reached only seq {position} of {self._target} in time"
        raise NoQuorum(f"the instance of resource manager {self._rm} may be stale: {cause}")
