"""The operations guide matches the code."""

import re

from twisted.trial import unittest

from tests.docs.pages import DOCS, rows
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.cluster.master import USUAL_REASONS
from txvbcast.config import LOG_PARTS, HookConfig, KvConfig, quota
from txvbcast.config.settings import HOOKS_MAX
from txvbcast.core.elections.health import Concern
from txvbcast.core.elections.reasons import Reason
from txvbcast.node.processes import command_process, hooks


class HookTests(unittest.SynchronousTestCase):
    """``docs/operations/hooks.md``."""

    def test_documented_limits_match_the_code(self) -> None:
        """The page states the current value of each limit."""
        text = (DOCS / "operations/hooks.md").read_text() + (DOCS / "reference/processes.md").read_text()
        page = " ".join(text.split())
        for phrase in (
            f"up to {HOOKS_MAX} hooks.",
            f"Up to {hooks.WAITING_MAX} events are queued",
            f"SIGKILL {command_process.GRACE_S:g} seconds later",
            f"queued events have {hooks.STOP_S:g} seconds",
            f"longer than {command_process.VARIABLE_CHARS_MAX} characters",
            f"up to {command_process.PRINTED_BYTES_MAX} bytes",
            f"by default `{HookConfig((), ()).timeout_s:g}s`",
        ):
            self.assertIn(phrase, page)


class SizingTests(unittest.SynchronousTestCase):
    """``docs/operations/sizing.md``."""

    def setUp(self) -> None:
        self.page = " ".join((DOCS / "operations/sizing.md").read_text().split())

    def test_memory_rule_is_that_of_the_quota_warning(self) -> None:
        per_byte, base = quota.MEMORY_PER_BYTE, f"times the data, plus {quota.NODE_BYTES >> 20} MiB"
        self.assertIn(f"only {per_byte:g} {base}", self.page)
        self.assertIn(f"{quota.COPIES_MAX * per_byte:g} {base}**, within {quota.FITTING_FRACTION * 100:g} %", self.page)

    def test_example_machine_is_the_smallest_without_a_quota_warning(self) -> None:
        (gib,) = map(float, re.findall(r"a machine with at least ([\d.]+) GiB", self.page))
        history_bytes = KvConfig().history_bytes
        self.assertIsNone(quota.check_quota(2 << 30, history_bytes, 1, int(gib * 2**30)))
        self.assertIsNotNone(quota.check_quota(2 << 30, history_bytes, 1, int((gib - 0.1) * 2**30)))

    def test_memory_per_key_matches_the_performance_page(self) -> None:
        (quoted,) = re.findall(r"each key adds \[(about \d+ bytes)\]", self.page)
        self.assertIn(f"A key needs {quoted}", " ".join((DOCS / "reference/performance.md").read_text().split()))


class TroubleshootingTests(unittest.SynchronousTestCase):
    """``docs/reference/reason-codes.md``, and the concerns in ``docs/design/elections.md``."""

    def test_table_of_reasons_lists_exactly_the_codes(self) -> None:
        table = rows((DOCS / "reference/reason-codes.md").read_text(), "# Reason codes")
        self.assertEqual(sorted(row[0].strip("`") for row in table), sorted(each.code for each in Reason))
        self.assertEqual(tuple(row[0].strip("`") for row in table[:3]), USUAL_REASONS)

    def test_concerns_are_listed_from_the_worst_to_the_mildest(self) -> None:
        table = rows((DOCS / "design/elections.md").read_text(), "## Health")
        listed = [code.strip("`") for row in table for code in row[0].split(", ")]
        self.assertEqual(listed, [each.reason.code for each in sorted(Concern, reverse=True)])


class LogTests(unittest.SynchronousTestCase):
    """``docs/reference/monitoring.md``."""

    def test_component_table_matches_the_configuration(self) -> None:
        """The table lists exactly the components that ``log.levels`` accepts."""
        table = rows((DOCS / "reference/monitoring.md").read_text(), "## Log components")
        self.assertEqual(tuple(row[0] for row in table), tuple(LOG_PARTS))


class RunningTests(unittest.TestCase):
    """``docs/operations/running.md``."""

    def test_exit_code_table_matches_the_command_line(self) -> None:
        """The table lists exactly the exit codes of ``vbcast``."""
        table = rows((DOCS / "reference/processes.md").read_text(), "## Exit codes")
        self.assertEqual([int(row[0]) for row in table], [code.value for code in ExitCode])
