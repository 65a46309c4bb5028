"""Publish each host's ``missed`` policies, and refuse a run that would make a host with ``missed: all`` skip one.

The node that receives a request refuses such a run, and the master checks again before it commits.
"""

from collections.abc import Callable, Mapping
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.actions.hosts import all_hosts
from txvbcast.actions.state import ActionState
from txvbcast.config.actions import ActionConfig
from txvbcast.core.base.membership_table import Member
from txvbcast.errors import Committed, SubmissionError
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.actions import ACTIONS_MANAGER, DeclarePolicies, RunRequest, encode_command

log = Logger()

#: The interval at which a host tries to declare its policies, while the log has others.
POLL_INTERVAL_S: Final = 0.2


def backlog_problem(
    state: ActionState, request: RunRequest, hosts: Mapping[int, Member], config: ActionConfig | None
) -> str:
    """Return why a run must not commit, or an empty string if it displaces no run that a host must apply.

    A host that has declared no policy for the action counts as having ``all`` if any other host has it.

    :param config: this node's settings for the action, which count only if no host has declared a policy.
    """
    action = request.action
    declared = {each: missed for each in hosts if (missed := state.policies.get(each, {}).get(action))}
    is_all = "all" in declared.values() if declared else config is not None and config.missed == "all"
    strict = {each for each in hosts if (declared[each] == "all" if each in declared else is_all)}
    behind = [] if request.dry_run else sorted(state.displaced_hosts(request, hosts) & strict)
    if not behind:
        return ""
    name, pending = hosts[behind[0]].name, state.pending_runs(action, behind[0])
    return (
        f"{name} has yet to apply {pending} runs of action {action}, which has 'missed: all', and the cluster cannot "
        f"keep more; let that host catch up, or remove it with 'vbcast members remove {behind[0]}'"
    )


class PolicyPublisher:
    """Keeps this host's policies in the log equal to those of its configuration.

    :param configs: returns this host's actions by name, as of the latest reload.
    """

    def __init__(
        self, driver: Driver, state: ActionState, clock: Clock, configs: Callable[[], Mapping[str, ActionConfig]]
    ) -> None:
        self._driver = driver
        self._state = state
        self._clock = clock
        self._configs = configs
        self._timer: Timer | None = None
        self._is_submitting = False

    def poll(self) -> None:
        """Declare the policies if the log has others, and then poll again later."""
        self.stop()
        driver, node_id = self._driver, self._driver.config.node_id
        missed = {name: config.missed for name, config in self._configs().items()}
        if driver.halted or missed == self._state.policies.get(node_id, {}):
            return
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self.poll)
        if driver.view.is_normal and not self._is_submitting:
            self._is_submitting = True
            command = DeclarePolicies(node_id, missed, tuple(all_hosts(driver)))
            driver.submit(ACTIONS_MANAGER, encode_command(command)).addBoth(self._on_submitted)

    def stop(self) -> None:
        """Stop polling."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _on_submitted(self, result: Committed | Failure) -> None:
        self._is_submitting = False
        if isinstance(result, Failure) and not result.check(SubmissionError):
            log.failure("cannot submit the policies of this host's actions", result)
