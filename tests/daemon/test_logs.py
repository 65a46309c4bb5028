"""The log file of a node, which others rename, truncate and remove."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest import mock

from twisted.logger import Logger, LogLevel
from twisted.trial import unittest

from txvbcast.daemon import logs
from txvbcast.daemon.logs import Level, LogFile


class LogFileTests(unittest.TestCase):
    """What is in which file afterwards."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()
        self.path = self.folder / "node1.log"
        self.file = LogFile(self.path)

    def texts(self) -> dict[str, str]:
        return {path.name: path.read_text() for path in sorted(self.folder.iterdir())}

    def test_appends(self) -> None:
        self.file.write("one\n")
        other = LogFile(self.path)
        other.write("two ü \udcff\n")
        self.file.write("three\n")
        self.assertEqual(self.texts(), {"node1.log": "one\ntwo ü \\udcff\nthree\n"})

    def test_truncated(self) -> None:
        self.file.write("one\n")
        os.truncate(self.path, 0)
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n"})

    def test_renamed(self) -> None:
        self.file.write("one\n")
        self.path.rename(self.folder / "old")
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n", "old": "one\n"})

    def test_renamed_and_made(self) -> None:
        """As by logrotate with ``create 640``."""
        self.path.rename(self.folder / "old")
        self.path.touch()
        self.path.chmod(0o640)
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n", "old": ""})
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o640)

    def test_removed(self) -> None:
        self.path.chmod(0o604)
        self.path.unlink()
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n"})
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o604)

    def test_no_new_file(self) -> None:
        """It goes on in the old one, and says so there once."""
        away = self.folder.with_name(f"{self.folder.name}-away")
        self.folder.rename(away)
        self.file.write("one\n")
        self.file.write("two\n")
        told, *rest = (away / "node1.log").read_text().splitlines()
        self.assertIn("The log goes on in this file, because there can be no new", told)
        self.assertEqual(rest, ["one", "two"])

    def test_rotated(self) -> None:
        for text in ("one\n", "two\n", "three\n"):
            self.file.write(text)
            self.file.rotate()
        expected = {"node1.log": "", "node1.log.1": "three\n", "node1.log.2": "two\n", "node1.log.3": "one\n"}
        self.assertEqual(self.texts(), expected)

    def test_rotated_after_a_rename(self) -> None:
        self.file.write("one\n")
        self.path.rename(self.folder / "old")
        self.file.rotate()
        self.assertEqual(self.texts(), {"node1.log": "", "old": "one\n"})

    def test_full(self) -> None:
        with mock.patch.object(logs, "FILE_BYTES_MAX", 8):
            for text in ("1234\n", "5678\n", "9\n"):
                self.file.write(text)
        self.assertEqual(self.texts(), {"node1.log": "9\n", "node1.log.1": "1234\n5678\n"})

    def test_truncated_is_not_full(self) -> None:
        with mock.patch.object(logs, "FILE_BYTES_MAX", 8):
            for text in ("1234\n", "5678\n"):
                self.file.write(text)
            os.truncate(self.path, 0)
            self.file.write("9\n")
        self.assertEqual(self.texts(), {"node1.log": "9\n"})

    def test_no_room(self) -> None:
        """A full disk under the log is not a concern of whoever logs."""
        self.file.write("one\n")
        with mock.patch("os.write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
            self.file.write("two\n")
            self.file.write("three\n")
        self.file.write("four\n")
        self.file.write("five\n")
        told = "Lines that could not be written are missing here: 2"
        self.assertEqual(self.texts(), {"node1.log": f"one\n\n{told}\nfour\nfive\n"})

    def test_link(self) -> None:
        """What the name leads to is not for this process to rename, as with /dev/stdout."""
        link = self.folder / "link"
        link.symlink_to(self.path.name)
        file = LogFile(link)
        with mock.patch.object(logs, "FILE_BYTES_MAX", 1):
            file.write("one\n")
            file.write("two\n")
        self.assertEqual(self.texts(), {"link": "one\ntwo\n", "node1.log": "one\ntwo\n"})


class LevelTests(unittest.TestCase):
    """Which lines are written."""

    def written(self, level: str) -> list[str]:
        path = Path(self.mktemp())
        log = Logger(observer=Level(level).observer(LogFile(path)))
        for each in LogLevel.iterconstants():
            log.emit(each, "{name}", name=each.name)
        return [line.split()[-1] for line in path.read_text().splitlines()]

    def test_levels(self) -> None:
        names = ["debug", "info", "warn", "error", "critical"]
        for count, level in enumerate(names[:4]):
            self.assertEqual(self.written(level), names[count:])

    def test_parts(self) -> None:
        """Some have a level of their own, which can change at any time."""
        found: list[str] = []
        level = Level("warn", {"net": "debug", "core": "error"})
        observer = level.only(lambda event: found.append(event["log_namespace"]))  # type: ignore[arg-type]

        def told() -> list[str]:
            found.clear()
            for name in ("txvbcast.net.link_manager", "txvbcast.core", "txvbcast.network", "twisted.web"):
                Logger(name, observer=observer).info("x")
                Logger(name, observer=observer).warn("x")
            return found

        self.assertEqual(
            told(), ["txvbcast.net.link_manager", "txvbcast.net.link_manager", "txvbcast.network", "twisted.web"]
        )
        level.change("error", {"core": "warn"})
        self.assertEqual(told(), ["txvbcast.core"])
