"""Run a session: start a cluster and clients, inject faults, and check the results.

The faults are either generated from a seed (``attack``) or scripted in :mod:`tests.blackbox.scenarios`.
"""

import json
import time
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs

from tests.blackbox import calibration, machine, nemesis
from tests.blackbox.clients import Clients
from tests.blackbox.disturbance import Violation
from tests.blackbox.history import defects, gather, judge, outcomes, save
from tests.blackbox.lab import RECOVERY_S, Lab
from tests.blackbox.scenarios import SCENARIOS
from tests.blackbox.workloads.progress import STALL_S

#: The number of requests that must succeed after the last fault.
ANSWERS_AFTER: Final = 200


@attrs.frozen
class Plan:
    """The parameters of a session.

    :ivar story: ``attack``, ``whole``, or a key of :data:`~tests.blackbox.scenarios.SCENARIOS`.
    :ivar only: the names of the kinds of fault that ``attack`` and ``whole`` may inject.
    :ivar episodes: the maximum number of episodes, or None.
    :ivar minutes: the maximum duration, or None.
    :ivar heartbeat_timeout_s: the nodes' heartbeat timeout, or None for the story's default.
    :ivar upgrade_from: the commit on which the nodes of ``whole`` start, or None for this version.
    """

    story: str
    seed: int
    nodes: int
    directory: Path
    only: frozenset[str]
    episodes: int | None = None
    minutes: float | None = None
    heartbeat_timeout_s: float | None = None
    upgrade_from: str | None = None


@attrs.define(eq=False)
class Report:
    """The result of a session.

    :ivar episodes: a description of each episode, in order.
    :ivar kinds: how often each kind of fault was injected.
    :ivar stalls_s: by kind of fault, the longest time until all nodes that had to commit during it had done so.
    :ivar missing: the capabilities that this machine lacks, with the reasons.
    :ivar outcomes: the number of client requests by outcome.
    :ivar work: what each workload has done, and how often.
    :ivar steps: the number of steps that the linearizability search took.
    :ivar lives: the total number of incarnations of all nodes.
    :ivar lies: the anomalies injected for calibration, with the violations that each caused.
    :ivar complaints: the violations found. The session has passed if this is empty.
    """

    seed: int
    nodes: int
    episodes: list[str] = attrs.field(factory=list)
    kinds: Counter[str] = attrs.field(factory=Counter)
    stalls_s: dict[str, float] = attrs.field(factory=dict)
    missing: dict[str, str] = attrs.field(factory=dict)
    outcomes: dict[str, int] = attrs.field(factory=dict)
    work: dict[str, dict[str, int]] = attrs.field(factory=dict)
    steps: int = 0
    lives: int = 0
    lies: dict[str, str] = attrs.field(factory=dict)
    complaints: list[str] = attrs.field(factory=list)

    def save(self, path: Path) -> None:
        """Write the report as JSON."""
        path.write_text(json.dumps(attrs.asdict(self), indent=1))


class Session:
    """The execution of one :class:`Plan`.

    :param progress: called with each line of progress output.
    """

    kinds = nemesis.KINDS
    client_count = 10
    client_pause_s = 0.04
    answers_after = ANSWERS_AFTER

    def __init__(self, plan: Plan, progress: Callable[[str], Any]) -> None:
        self._plan = plan
        self._progress = progress
        self._began_s = time.monotonic()
        self.report = Report(plan.seed, plan.nodes)
        self.report.missing = {need: why for need in machine.CAPABILITIES if (why := machine.lack(need))}

    def run(self) -> Report:
        """Run the session and return its report, which lists all violations and errors."""
        scenario = SCENARIOS.get(self._plan.story)
        settings = scenario.settings if scenario is not None else ""
        lab = Lab(self._plan.directory, self._plan.nodes, settings, nemesis.StepClock in self.kinds)
        clients = Clients(
            lab.http_addresses(),
            lab.credentials.context,
            self.client_count,
            self._plan.seed,
            self.client_pause_s,
            lab.lull,
        )
        try:
            try:
                self._start(lab)
                with clients:
                    if scenario is None:
                        self._attack(lab, clients)
                    else:
                        scenario.run(lab, clients)
                    self._recover(lab, clients, self.answers_after)
                self._judge(lab, clients)
            finally:
                lab.stop()
        except Exception as error:  # noqa: BLE001 - every error belongs in the report
            self.report.complaints.append(f"{type(error).__name__}: {error}")
            self._progress(traceback.format_exc())
        self.report.complaints += defects(lab)
        if self.report.complaints:
            save(clients.history, self._plan.directory / "history.jsonl")
        return self.report

    def _start(self, lab: Lab) -> None:
        for node in lab.nodes.values():
            if (timeout_s := self._plan.heartbeat_timeout_s) is not None:
                node.configure(heartbeat={"timeout": f"{round(timeout_s * 1000)}ms"})
            node.start()
        lab.wait("every node is normal", lab.recovered, RECOVERY_S)

    def _attack(self, lab: Lab, clients: Clients) -> None:
        kinds = [kind for kind in nemesis.available(self.kinds) if kind.__name__ in self._plan.only]
        for number, episode in enumerate(nemesis.episodes(self._plan.seed, list(lab.nodes), kinds)):
            if self._is_finished(number):
                return
            clients.era, clients.value_bytes = number, episode.disturbances[0].value_bytes
            if episode.disturbances[0].needs_health:
                self._recover(lab, clients, 1)
                lab.wait_healthy()
            self._do(lab, clients, number, episode)

    def _is_finished(self, done: int) -> bool:
        minutes = (time.monotonic() - self._began_s) / 60
        return (self._plan.episodes is not None and done >= self._plan.episodes) or (
            self._plan.minutes is not None and minutes >= self._plan.minutes
        )

    def _do(self, lab: Lab, clients: Clients, number: int, episode: nemesis.Episode) -> None:
        before, began_s = clients.answered(), time.monotonic()
        self.report.episodes.append(str(episode))
        for disturbance in episode.disturbances:
            disturbance.begin(lab)
            self.report.kinds[type(disturbance).__name__] += 1
        self._check_progress(lab, clients, episode)
        time.sleep(episode.hold_s)
        self._check_progress(lab, clients, episode)  # a handback may have undone the recovery
        for disturbance in episode.disturbances:
            disturbance.heal(lab)
        if episode.rest:
            self._recover(lab, clients, 1)
        _check_alive(lab)
        took_s = time.monotonic() - began_s
        self._progress(f"{number + 1:3} {episode}: {clients.answered() - before} answers in {took_s:.1f} s")

    def _check_progress(self, lab: Lab, clients: Clients, episode: nemesis.Episode) -> None:
        """Raise :class:`Violation` unless the running, connected quorum commits while the episode's faults persist."""
        began_s = time.monotonic()
        for fault in episode.disturbances:
            for k in fault.must_commit():
                try:
                    lab.wait("a write commits", partial(clients.commits_through, k), STALL_S, 0.2)
                except TimeoutError:
                    raise Violation(f"no write committed through node {k} for {STALL_S:.0f} s during {fault}") from None
                kind, stalls_s = type(fault).__name__, self.report.stalls_s
                stalls_s[kind] = max(stalls_s.get(kind, 0.0), round(time.monotonic() - began_s, 2))

    def _recover(self, lab: Lab, clients: Clients, answers: int) -> None:
        """Wait until all nodes are normal, and then until ``answers`` more requests have succeeded."""
        try:
            lab.wait("every node is normal again", lambda: _check_alive(lab) and lab.recovered(), RECOVERY_S)
        except TimeoutError as error:
            error.add_note(f"node statuses: {json.dumps([node.status() for node in lab.nodes.values()])}")
            raise
        wanted = clients.answered() + answers
        lab.wait(f"{answers} requests are answered", lambda: clients.answered() >= wanted, RECOVERY_S)

    def _judge(self, lab: Lab, clients: Clients) -> None:
        stale = calibration.stale_read(lab)
        lab.wait("every entry is on every disk", lab.at_rest, RECOVERY_S)
        evidence = gather(lab, [*clients.history, *stale[:-1]])
        self.report.outcomes = outcomes(evidence.asked)
        self.report.lives = sum(map(len, evidence.delivered.values()))
        result = judge(evidence)
        self.report.steps = result.finding.steps
        self.report.complaints += result.complaints
        if result.is_good:
            results = calibration.calibrate(evidence, stale[-1:], self._plan.seed)
            self.report.lies = {name: "; ".join(each.complaints[:2]) for name, each in results.items()}
            self.report.complaints += calibration.undetected(results)


def _check_alive(lab: Lab) -> bool:
    """Check that no node has exited unexpectedly, and return True.

    :raises Violation: if one has.
    """
    for k, node in lab.nodes.items():
        if node.process is not None and (code := node.process.poll()) is not None:
            raise Violation(f"node {k} exited unexpectedly with code {code}; its log is {node.log}")
    return True
