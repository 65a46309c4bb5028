"""Tests of a started check after a recovery, a rollback or a downgrade. ``tests/sim/test_actions.py`` has crashes."""

from twisted.trial import unittest

from txvbcast.actions.started_checks import abort_step, is_settled
from txvbcast.actions.state import ActionState
from txvbcast.actions.steps import next_step
from txvbcast.wire.actions import (
    AbortRun,
    Attempts,
    CommitRun,
    HostReport,
    HostState,
    ProposeRun,
    RetryRun,
    RunRequest,
    StartedCheck,
)

PROPOSAL = ProposeRun(RunRequest("r", "a", b"input"), "", 0, 0, (1,))
CHECK = StartedCheck(PROPOSAL, 1, 1, 0)
CHECKING = Attempts((*CHECK.key, "check"), 1)


class StartedCheckTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.state = ActionState()
        self.state.apply(PROPOSAL, 1)

    def commit(self) -> None:
        self.state.apply(HostReport(*CHECK.key, HostState.CHECKED, needs_abort=True), 2)
        self.state.apply(CommitRun("r", 1, (1,), (1,)), 3)

    def aborts(self, check: StartedCheck = CHECK, node_id: int = 1) -> bool:
        return abort_step(check, self.state, node_id, next_step(self.state, "a", node_id, "all")) is not None

    def test_recovery_aborts_a_passed_check_even_if_the_run_is_retried(self) -> None:
        self.commit()
        self.assertFalse(self.aborts())
        self.state.forget_pending()
        self.assertFalse(is_settled(CHECK, self.state, CHECKING, None))
        self.assertTrue(self.aborts())
        self.assertEqual(self.state.apply(RetryRun("r", (1,)), 4), "")
        self.assertTrue(self.aborts())

    def test_check_is_aborted_if_a_later_run_has_its_id(self) -> None:
        self.state = ActionState()
        self.state.apply(PROPOSAL, 9)
        self.assertTrue(self.aborts())

    def test_host_that_has_rejoined_aborts_the_check_of_its_old_id(self) -> None:
        self.assertTrue(self.aborts(node_id=4))

    def test_host_that_returned_during_the_vote_aborts_only_after_it(self) -> None:
        check = StartedCheck(PROPOSAL, 1, 2, 0)
        self.assertFalse(self.aborts(check, 2))
        self.state.apply(AbortRun("r", 1, "timeout"), 2)
        self.assertTrue(self.aborts(check, 2))

    def test_only_commands_that_were_counted_have_started(self) -> None:
        for kind, count, expected in (("check", 0, True), ("apply", 0, False), ("apply", 1, True), ("abort", 1, False)):
            self.assertIs(is_settled(CHECK, self.state, Attempts((*CHECK.key, kind), count), None), expected)

    def test_record_that_an_older_version_has_left_is_settled(self) -> None:
        self.assertTrue(is_settled(CHECK, ActionState(), Attempts(("later", 9, 1, 0, "check"), 1), None))
        self.assertTrue(is_settled(CHECK, ActionState(), CHECKING, HostReport(*CHECK.key, HostState.APPLIED)))

    def test_record_on_a_rolled_back_disk_is_settled_by_the_result_in_the_log(self) -> None:
        self.commit()
        self.state.apply(HostReport(*CHECK.key, HostState.APPLIED), 4)
        self.assertTrue(is_settled(CHECK, self.state, CHECKING, None))
