"""Tests of the replicated state machine of actions, and of its snapshots."""

from typing import Any

import msgspec
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.properties import given
from txvbcast.actions import forgotten_ids, state
from txvbcast.actions.manager import ActionRow, ActionsManager
from txvbcast.actions.steps import StepKind, next_step
from txvbcast.interfaces import Tx
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.managers.witness import Witness
from txvbcast.wire.actions import (
    ACTIONS_MANAGER,
    AbortRun,
    ActionCommand,
    CommandResult,
    CommitRun,
    DeclarePolicies,
    DismissAlarms,
    HostAlarm,
    HostReport,
    HostState,
    ProposeRun,
    RetryRun,
    RunRequest,
    RunState,
    encode_command,
)
from txvbcast.wire.messages import Entry, MembersEntry, Mode

HOSTS = (1, 2, 3)


def commit(manager: ActionsManager, command: ActionCommand, seq: int) -> str:
    return manager.commit(Tx(ACTIONS_MANAGER, encode_command(command), Mode.BROADCAST, "1.1.1", 0, seq)).decode()


class StateCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.manager = ActionsManager()
        self.state = self.manager.state
        self.seq = 0

    def apply(self, command: ActionCommand) -> str:
        self.seq += 1
        return commit(self.manager, command, self.seq)

    def propose(self, run: str, present: tuple[int, ...] = HOSTS, action: str = "a", **request: Any) -> str:
        return self.apply(ProposeRun(RunRequest(run, action, **request), "eve", 0, 1000, present))

    def report(self, run: str, node_id: int, reported: HostState, retries: int = 0) -> str:
        problem = "exited with code 1" if reported in (HostState.REFUSED, HostState.FAILED) else ""
        return self.apply(HostReport(run, self.state.runs[run].seq, node_id, retries, reported, CommandResult(problem)))

    def decide(self, run: str, present: tuple[int, ...] = HOSTS, hosts: tuple[int, ...] = HOSTS) -> str:
        return self.apply(CommitRun(run, self.state.runs[run].seq, present, hosts))

    def complete(self, run: str, present: tuple[int, ...] = HOSTS, failing: int = 0, **options: Any) -> None:
        """Take a run through its vote and its commit, and apply it on the present hosts."""
        hosts = options.pop("hosts", HOSTS)
        self.assertEqual(self.propose(run, present, **options), "")
        for node_id in present:
            self.report(run, node_id, HostState.CHECKED)
        self.assertEqual(self.decide(run, present, hosts), "")
        for node_id in present:
            self.report(run, node_id, HostState.FAILED if node_id == failing else HostState.APPLIED)

    def states(self, run: str) -> list[str]:
        return [host.state.value for host in self.state.runs[run].hosts]


class VoteTests(StateCase):
    def test_commit_needs_the_vote_of_every_present_host(self) -> None:
        self.propose("r")
        self.assertNotEqual(self.decide("r", present=()), "")
        self.report("r", 1, HostState.CHECKED)
        self.assertNotEqual(self.decide("r", present=(1, 2)), "")
        self.assertNotEqual(self.report("r", 1, HostState.APPLIED), "")
        self.assertIs(self.state.runs["r"].state, RunState.VOTING)

    def test_commit_after_a_refusal_has_no_effect(self) -> None:
        self.propose("r")
        self.report("r", 1, HostState.CHECKED)
        self.report("r", 3, HostState.REFUSED)
        self.assertNotEqual(self.decide("r", present=(1,)), "")
        self.assertIs(self.state.runs["r"].state, RunState.VETOED)

    def test_refusal_after_the_commit_is_a_failure(self) -> None:
        self.complete("r", present=(1, 2))
        self.report("r", 3, HostState.REFUSED)
        self.assertIs(self.state.runs["r"].state, RunState.COMMITTED)
        self.assertEqual(self.state.alarms, {"a": (HostAlarm(3, "r", "check: exited with code 1"),)})

    def test_repeated_proposal_has_no_effect_and_a_reused_id_is_rejected(self) -> None:
        self.complete("r", input=b"one")
        self.assertEqual((self.propose("r", input=b"one"), self.states("r")), ("", ["applied"] * 3))
        self.assertIn("belongs to a different run", self.propose("r", input=b"two"))

    def test_report_for_an_earlier_run_with_the_same_id_is_ignored(self) -> None:
        self.seq = 10
        self.propose("r")
        self.assertNotEqual(self.apply(HostReport("r", 5, 1, 0, HostState.CHECKED)), "")

    def test_malformed_command_changes_nothing(self) -> None:
        bad_name = encode_command(ProposeRun(RunRequest("r", "../x"), "", 0, 1, HOSTS))
        for payload in (b"", b"\xc1", bad_name):
            self.assertEqual(
                self.manager.commit(Tx(ACTIONS_MANAGER, payload, Mode.BROADCAST, "", 0, 1)), b"the command is malformed"
            )
        self.assertTrue(self.manager.is_unused)


class RetryTests(StateCase):
    def test_retry_resets_only_the_failed_host_and_ignores_its_old_result(self) -> None:
        self.complete("r", failing=2)
        self.assertEqual(self.apply(RetryRun("r", HOSTS)), "")
        self.assertEqual((self.states("r"), self.state.alarms), (["applied", "waiting", "applied"], {}))
        self.assertNotEqual(self.report("r", 2, HostState.CHECKED, retries=0), "")
        self.assertIs(next_step(self.state, "a", 2, "skip").kind, StepKind.CHECK)

    def test_retry_is_rejected_during_and_after_a_later_run(self) -> None:
        self.complete("r", failing=2)
        self.propose("s", present=(1,))
        self.assertIn("busy", self.apply(RetryRun("r", HOSTS)))
        self.report("s", 1, HostState.CHECKED)
        self.decide("s", present=(1,))
        self.assertIn("the later run s", self.apply(RetryRun("r", HOSTS)))

    def test_alarm_lasts_until_a_later_run_succeeds_on_that_host(self) -> None:
        self.complete("r", failing=2)
        self.complete("s", present=(1, 3))
        self.assertEqual(self.state.alarms["a"][0].failed_run, "r")
        self.report("s", 2, HostState.CHECKED)
        self.report("s", 2, HostState.APPLIED)
        self.assertEqual(self.state.alarms, {})

    def test_restore_cancels_pending_commands_until_they_are_retried(self) -> None:
        self.complete("r", present=(1, 2))
        self.propose("s")
        Witness([self.manager]).apply(Entry(99, 1, members=MembersEntry((), min_revision=1)), False)
        self.assertEqual((self.states("r")[2], self.state.runs["s"].state), ("unknown", RunState.ABORTED))
        self.assertEqual([next_step(self.state, "a", each, "all") for each in HOSTS], [None] * 3)
        self.assertEqual([(each.node_id, each.failed_run) for each in self.state.alarms["a"]], [(3, "r")])
        self.assertEqual((self.apply(RetryRun("r", HOSTS)), self.states("r")[2]), ("", "waiting"))

    def test_late_result_of_an_earlier_run_does_not_hide_the_failure_of_a_later_one(self) -> None:
        for late in (HostState.APPLIED, HostState.FAILED):
            self.setUp()
            self.complete("r", present=(1, 2))
            self.complete("s", present=(1, 2))
            self.report("r", 3, HostState.CHECKED)
            self.state.forget_pending()
            self.assertEqual(self.report("r", 3, late), "")
            self.assertEqual([each.failed_run for each in self.state.alarms.get("a", ())], ["s"])


class RetentionTests(StateCase):
    def test_input_size_limits_the_runs_kept_for_an_absent_host(self) -> None:
        self.patch(state, "INPUT_BYTES_KEPT", 25)
        for run in "rst":
            self.complete(run, present=(1, 2), input=bytes(10))
        self.assertEqual([self.states(run)[2] for run in "rst"], ["dropped", "waiting", "waiting"])
        self.assertEqual(self.state.alarms, {"a": (HostAlarm(3, dropped=1),)})
        for run in "st":
            self.report(run, 3, HostState.CHECKED)
            self.report(run, 3, HostState.APPLIED)
        self.assertEqual(self.state.alarms, {"a": (HostAlarm(3, dropped=1),)})
        self.complete("u")
        self.assertEqual(self.state.alarms, {})

    def test_vetoed_runs_displace_neither_missed_runs_nor_the_latest_commit(self) -> None:
        self.patch(state, "RUNS_KEPT", 2)
        self.complete("r", present=(1, 2))
        self.complete("s", present=(1, 2))
        self.complete("t", action="b")
        for number in range(5):
            for action in "ab":
                self.propose(f"{action}{number}", present=(1, 2), action=action)
                self.report(f"{action}{number}", 1, HostState.REFUSED)
                self.report(f"{action}{number}", 2, HostState.SKIPPED)
        kept = [[run.id for run in self.state.runs_of(action)] for action in "ab"]
        self.assertEqual((kept, self.state.alarms), ([["r", "s", "a3", "a4"], ["t", "b4"]], {}))

    def test_next_commit_releases_the_runs_and_alarms_of_a_removed_host(self) -> None:
        self.complete("r", failing=3)
        self.complete("s", present=(1, 2))
        self.complete("t", present=(1, 2), hosts=(1, 2))
        self.assertEqual((self.states("s")[2], self.state.alarms), ("removed", {}))

    def test_declaration_releases_the_policies_of_removed_hosts(self) -> None:
        self.apply(DeclarePolicies(3, {"a": "all"}, HOSTS))
        self.apply(DeclarePolicies(1, {"a": "skip"}, (1, 2)))
        self.assertEqual(self.state.policies, {1: {"a": "skip"}})

    def test_new_action_displaces_only_an_idle_one(self) -> None:
        self.patch(state, "ACTIONS_KEPT", 2)
        self.complete("r", action="behind", present=(1,))
        self.complete("s", action="idle")
        self.complete("t", action="failed", failing=1)
        self.assertEqual(self.state.actions, ["behind", "failed"])
        self.assertIn("too many actions have unfinished or failed runs", self.propose("u"))


class ForgottenRunTests(StateCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(state, "RUNS_KEPT", 1)

    def test_log_without_a_declaration_reuses_the_id_and_keeps_its_row_format(self) -> None:
        for run in "rsr":
            self.complete(run)
        expected = {"run r": [msgspec.to_builtins(self.state.runs["r"], builtin_types=[bytes]), ()]}
        self.assertEqual(msgspec.msgpack.encode(dict(self.manager.all_rows())), msgspec.msgpack.encode(expected))

    def test_latest_ids_are_refused_also_after_a_snapshot(self) -> None:
        self.patch(forgotten_ids, "CHUNK_IDS", 2)
        self.patch(forgotten_ids, "CHUNKS_KEPT", 2)
        self.apply(DeclarePolicies(1, {}, HOSTS))
        rows: dict[str, Any] = {}
        for run in "rstuvw":
            self.complete(run)
            rows = {key: row for key, row in (rows | self.manager.changed_rows()).items() if row is not None}
            self.manager.restore_rows(dict(reversed(rows.items())), self.seq)
        self.assertEqual([self.propose(run) for run in "tuvs"], [*[state.ALREADY_STARTED] * 3, ""])

    def test_id_of_a_rejected_proposal_stays_free(self) -> None:
        self.apply(DeclarePolicies(1, {}, HOSTS))
        self.propose("r")
        self.assertIn("busy", self.propose("s"))
        self.report("r", 1, HostState.REFUSED)
        self.assertEqual(self.propose("s"), "")


RUNS, NODES = st.sampled_from("rstu"), st.sampled_from(HOSTS)
SOME = st.lists(NODES, min_size=1, max_size=2, unique=True).map(tuple)
COMMANDS = st.one_of(
    st.builds(ProposeRun, st.builds(RunRequest, RUNS, st.sampled_from("ab")), *map(st.just, ("", 0, 1)), SOME),
    st.builds(HostReport, RUNS, st.just(0), NODES, st.integers(0, 1), st.sampled_from(HostState)),
    st.builds(HostReport, RUNS, st.just(0), NODES, st.just(0), st.just(HostState.CHECKED)),
    st.builds(CommitRun, RUNS, st.just(0), SOME, st.just(HOSTS)),
    st.builds(AbortRun, RUNS, st.just(0), st.just("late")),
    st.builds(RetryRun, RUNS, SOME),
    st.builds(DeclarePolicies, NODES, st.dictionaries(st.sampled_from("ab"), st.just("all")), SOME),
    st.builds(DismissAlarms, st.sampled_from("ab")),
)


class SnapshotTests(StateCase):
    @given(st.lists(COMMANDS, min_size=15, max_size=30))
    def test_node_that_restores_every_delta_keeps_the_same_state(self, commands: list[ActionCommand]) -> None:
        self.patch(state, "RUNS_KEPT", 0)
        steady, restored, rows = ActionsManager(), ActionsManager(), {}
        for seq, command in enumerate(commands, 1):
            if hasattr(command, "seq") and command.run in steady.state.runs:
                command = msgspec.structs.replace(command, seq=steady.state.runs[command.run].seq)
            self.assertEqual(commit(restored, command, seq), commit(steady, command, seq))
            rows = {key: row for key, row in (rows | steady.changed_rows()).items() if row is not None}
            restored.restore_rows(msgspec.msgpack.decode(msgspec.msgpack.encode(rows), type=dict[str, ActionRow]), seq)
            self.assertEqual(dict(restored.all_rows()), dict(steady.all_rows()))

    def test_checksum_of_a_run_is_that_of_release_0_12(self) -> None:
        managers = ResourceManagers([self.manager])
        self.propose("r")
        checksum = list(managers.checksum(1))[-1]
        self.assertEqual((checksum.rows, checksum.checksum), (1170918020, 194111196101043))

    def test_snapshots_and_checksums_are_unchanged_until_the_first_run(self) -> None:
        def layout(managers: ResourceManagers) -> object:
            return [part.name for part in managers.capture_changes()], list(managers.checksum(1))[-1]

        without, managers = ResourceManagers([KeyValueManager()]), ResourceManagers([self.manager, KeyValueManager()])
        self.manager.jump_revision(1, 1)
        self.assertEqual(layout(managers), layout(without))
        self.propose("r")
        self.assertIn(ACTIONS_MANAGER, [part.name for part in managers.capture_changes()])
        self.assertNotEqual(list(managers.checksum(1))[-1], list(without.checksum(1))[-1])
