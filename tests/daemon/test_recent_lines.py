"""Tests of the in-memory copy of recent log lines."""

import time

from twisted.logger import Logger, LogPublisher
from twisted.trial import unittest

from txvbcast.daemon import recent_lines
from txvbcast.daemon.recent_lines import RecentLines


class RecentLinesTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.recent = RecentLines()
        self.log = Logger("txvbcast.node.test", observer=LogPublisher(self.recent))

    def test_line_is_retained_in_text_format(self) -> None:
        self.log.info("node {node_id} starts", node_id=3)
        self.assertRegex(self.recent.text(), r"^\d{4}-.* \[txvbcast.node.test#info\] node 3 starts\n$")

    def test_oldest_lines_are_dropped_at_the_limit(self) -> None:
        self.patch(recent_lines, "CHARS_MAX", 1000)
        for number in range(100):
            self.log.info("line {number}", number=number)
        text = self.recent.text()
        self.assertLessEqual(len(text), 1000)
        self.assertGreater(len(text), 900)
        self.assertTrue(text.endswith("line 99\n"))

    def test_failure_keeps_its_traceback_but_not_its_message(self) -> None:
        """The message may contain user data."""
        try:
            raise ValueError("unspeakable")
        except ValueError:
            self.log.failure("answering failed")
        text = self.recent.text()
        self.assertIn("answering failed", text)
        self.assertIn("test_recent_lines.py:", text)
        self.assertTrue(text.endswith("\tValueError\n"), text)
        self.assertNotIn("unspeakable", text)

    def test_text_from_resource_managers_is_redacted(self) -> None:
        self.log.error("resource manager {rm} cannot: {reason}", rm="seats", reason="unspeakable")
        self.assertIn("resource manager seats cannot: (redacted)", self.recent.text())

    def test_output_of_commands_is_redacted_in_any_wording(self) -> None:
        self.log.warn("the hook printed {printed} and failed", printed="unspeakable")
        self.assertIn("the hook printed (redacted) and failed", self.recent.text())

    def test_events_from_users_plugins_are_not_retained(self) -> None:
        Logger("seats", observer=LogPublisher(self.recent)).info("unspeakable")
        self.recent({"log_time": time.time(), "log_format": "unspeakable"})
        self.assertEqual(self.recent.text(), "")
