"""Tests of the queue through which a running node writes its log."""

import io
import threading
from functools import partial

from twisted.logger import FileLogObserver, Logger, capturedLogs, formatEvent
from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.daemon.log_queue import LogQueue


class StalledFile(io.StringIO):
    """A file whose writes wait until :attr:`thawed` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.thawed = threading.Event()

    def write(self, text: str) -> int:
        self.thawed.wait(WAIT_S)
        if "unwritable" in text:
            raise BrokenPipeError
        return super().write(text)


class LogQueueTests(unittest.TestCase):
    def setUp(self) -> None:
        self.file = StalledFile()
        self.queue = LogQueue(chars_max=6)
        self.addCleanup(self.queue.stop, 60)
        self.addCleanup(self.file.thawed.set)
        observe = partial(FileLogObserver, formatEvent=lambda event: f"{formatEvent(event)}\n")
        self.log = Logger(observer=self.queue.to_file(self.file, observe))

    def flushed(self) -> tuple[str, list[int]]:
        """Thaw the file and stop the queue. Return the file's text and the reported numbers of dropped lines."""
        self.file.thawed.set()
        self.queue.stop(60)
        return self.file.getvalue(), [event["count"] for event in self.reports]

    def start(self) -> None:
        self.reports = self.enterContext(capturedLogs())
        self.queue.start()

    def test_lines_beyond_the_limit_are_dropped_and_counted(self) -> None:
        self.start()
        for number in range(10):
            self.log.info("{number}", number=number)
        self.assertEqual(self.flushed(), ("0\n1\n2\n", [7]))

    def test_line_that_cannot_be_written_is_counted_and_later_lines_are_written(self) -> None:
        self.start()
        self.queue.put(partial(self.file.write, "unwritable"), 1)
        self.log.info("next")
        self.assertEqual(self.flushed(), ("next\n", [1]))

    def test_line_shows_values_as_they_were_when_it_was_logged(self) -> None:
        self.start()
        members = [1]
        self.log.info("a")
        self.log.info("{members}", members=members)
        members.append(2)
        self.assertEqual(self.flushed(), ("a\n[1]\n", []))

    def test_stop_gives_up_on_a_stalled_file(self) -> None:
        self.start()
        self.log.info("a")
        self.queue.stop(0.01)
        self.assertEqual(self.file.getvalue(), "")

    def test_lines_are_written_at_once_before_start_and_after_stop(self) -> None:
        self.file.thawed.set()
        self.log.info("before")
        self.assertEqual(self.file.getvalue(), "before\n")
        self.start()
        self.queue.stop(60)
        self.log.info("after")
        self.assertEqual(self.file.getvalue(), "before\nafter\n")
