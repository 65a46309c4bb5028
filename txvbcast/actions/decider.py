"""End the votes on runs. This is the master's task, so a run does not depend on the node that proposed it."""

from collections.abc import Callable, Mapping
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.actions.hosts import all_hosts, present_hosts
from txvbcast.actions.policies import backlog_problem
from txvbcast.actions.state import ActionState
from txvbcast.config.actions import ActionConfig
from txvbcast.config.units import format_duration
from txvbcast.errors import Committed, SubmissionError
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.actions import ACTIONS_MANAGER, AbortRun, CommitRun, HostState, RunRecord, encode_command

log = Logger()

#: The interval at which open votes are compared with the members' standings. Without an open vote, no timer runs.
POLL_INTERVAL_S: Final = 0.05


class Decider:
    """Commits a run once every normal host has voted yes, and aborts it if the vote times out or the backlog is full.

    Every node has a decider, which acts while the node is the master. The first decision in the log counts. That of a
    deposed master is as valid as any. It had applied the proposal, so its membership table is no older than the vote,
    and each host that it leaves out was absent at some time after the proposal.
    """

    def __init__(
        self, driver: Driver, state: ActionState, clock: Clock, configs: Callable[[], Mapping[str, ActionConfig]]
    ) -> None:
        self._configs = configs
        self._driver = driver
        self._state = state
        self._clock = clock
        self._timer: Timer | None = None
        self._since_s: dict[str, float] = {}  # when this master first saw each open run
        self._submitted: set[str] = set()

    def poll(self) -> None:
        """Decide the runs that can be decided, and poll again later if a vote is open."""
        self.stop()
        runs = [run for run in map(self._state.open_run, self._state.actions) if run is not None]
        if runs and not self._driver.halted:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self.poll)
        if self._driver.view.term is None:
            runs = []
        now_s = self._clock.seconds()
        self._since_s = {run.id: self._since_s.get(run.id, now_s) for run in runs}
        for run in runs:
            decision = self._decision(run, now_s - self._since_s[run.id])
            if decision is not None and run.id not in self._submitted:
                self._submitted.add(run.id)
                self._driver.submit(ACTIONS_MANAGER, encode_command(decision)).addBoth(self._on_submitted, run.id)

    def stop(self) -> None:
        """Stop polling."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _decision(self, run: RunRecord, waited_s: float) -> CommitRun | AbortRun | None:
        present = present_hosts(self._driver)
        agreed = {host.node_id for host in run.hosts if host.state is HostState.CHECKED}
        missing = [node_id for node_id in present if node_id not in agreed]
        if present and not missing:
            # The proposer's check may be outdated, but no backlog can grow while this vote is open.
            hosts = all_hosts(self._driver)
            if problem := backlog_problem(self._state, run.proposal.request, hosts, self._configs().get(run.action)):
                return AbortRun(run.id, run.seq, problem)
            return CommitRun(run.id, run.seq, present, tuple(hosts))
        timeout_s = run.proposal.vote_timeout_ms / 1000
        if waited_s < timeout_s:
            return None
        who = ", ".join(f"node {node_id}" for node_id in missing) or "the hosts"
        return AbortRun(run.id, run.seq, f"{who} did not vote within {format_duration(timeout_s)}")

    def _on_submitted(self, result: Committed | Failure, run_id: str) -> None:
        self._submitted.discard(run_id)  # if the vote is still open, the next poll decides again
        if isinstance(result, Failure) and not result.check(SubmissionError):
            log.failure("cannot submit the decision on run {run}", result, run=run_id)
