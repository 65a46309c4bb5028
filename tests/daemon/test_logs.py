"""Tests of the level filter, and of the log file under external renaming, truncation and removal."""

import errno
import os
from pathlib import Path
from unittest import mock

from twisted.logger import LogEvent, Logger, LogLevel
from twisted.trial import unittest

from txvbcast.daemon import logs
from txvbcast.daemon.logs import Level, LogFile


class LogFileTests(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()
        self.path = self.folder / "node1.log"
        self.file = LogFile(self.path)

    def texts(self) -> dict[str, str]:
        return {path.name: path.read_text() for path in sorted(self.folder.iterdir())}

    def test_two_writers_append_to_the_same_file(self) -> None:
        self.file.write("one\n")
        other = LogFile(self.path)
        other.write("two ü \udcff\n")
        self.file.write("three\n")
        self.assertEqual(self.texts(), {"node1.log": "one\ntwo ü \\udcff\nthree\n"})

    def test_truncated_file_is_written_from_its_start(self) -> None:
        self.file.write("one\n")
        os.truncate(self.path, 0)
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n"})

    def test_renamed_file_is_recreated(self) -> None:
        self.file.write("one\n")
        self.path.rename(self.folder / "old")
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n", "old": "one\n"})

    def test_replacement_file_is_used_with_its_own_mode(self) -> None:
        """This is what logrotate does with ``create 640``."""
        self.path.rename(self.folder / "old")
        self.path.touch()
        self.path.chmod(0o640)
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n", "old": ""})
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o640)

    def test_other_users_get_no_access_to_a_new_or_an_existing_file(self) -> None:
        self.addCleanup(os.umask, os.umask(0))
        self.path.chmod(0o644)
        for path in (self.path, self.folder / "new.log"):
            self.addCleanup(os.close, LogFile(path)._file)
            self.assertEqual(path.stat().st_mode & 0o777, 0o640)

    def test_removed_file_is_recreated_with_the_same_mode_for_owner_and_group(self) -> None:
        self.path.chmod(0o664)
        self.path.unlink()
        self.file.write("two\n")
        self.assertEqual(self.texts(), {"node1.log": "two\n"})
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o660)

    def test_failure_to_recreate_is_logged_once_in_the_old_file(self) -> None:
        away = self.folder.with_name(f"{self.folder.name}-away")
        self.folder.rename(away)
        self.file.write("one\n")
        self.file.write("two\n")
        logged, *rest = (away / "node1.log").read_text().splitlines()
        self.assertIn(f"Cannot create a new {self.file.path} (No such file or directory); still logging", logged)
        self.assertEqual(rest, ["one", "two"])

    def test_rotation_shifts_the_numbered_files(self) -> None:
        for text in ("one\n", "two\n", "three\n"):
            self.file.write(text)
            self.file.rotate()
        expected = {"node1.log": "", "node1.log.1": "three\n", "node1.log.2": "two\n", "node1.log.3": "one\n"}
        self.assertEqual(self.texts(), expected)

    def test_rotation_after_a_rename_only_reopens(self) -> None:
        self.file.write("one\n")
        self.path.rename(self.folder / "old")
        self.file.rotate()
        self.assertEqual(self.texts(), {"node1.log": "", "old": "one\n"})

    def test_file_is_rotated_at_the_size_limit(self) -> None:
        with mock.patch.object(logs, "FILE_BYTES_MAX", 8):
            for text in ("1234\n", "5678\n", "9\n"):
                self.file.write(text)
        self.assertEqual(self.texts(), {"node1.log": "9\n", "node1.log.1": "1234\n5678\n"})

    def test_truncation_resets_the_size(self) -> None:
        with mock.patch.object(logs, "FILE_BYTES_MAX", 8):
            for text in ("1234\n", "5678\n"):
                self.file.write(text)
            os.truncate(self.path, 0)
            self.file.write("9\n")
        self.assertEqual(self.texts(), {"node1.log": "9\n"})

    def test_lines_dropped_on_a_full_disk_are_counted_without_raising(self) -> None:
        self.file.write("one\n")
        with mock.patch("os.write", side_effect=OSError(errno.ENOSPC, "No space left on device")):
            self.file.write("two\n")
            self.file.write("three\n")
        self.file.write("four\n")
        self.file.write("five\n")
        logged = "Log lines dropped because of write errors: 2"
        self.assertEqual(self.texts(), {"node1.log": f"one\n\n{logged}\nfour\nfive\n"})

    def test_symlink_is_not_rotated(self) -> None:
        """A path such as /dev/stdout must not be renamed."""
        link = self.folder / "link"
        link.symlink_to(self.path.name)
        file = LogFile(link)
        with mock.patch.object(logs, "FILE_BYTES_MAX", 1):
            file.write("one\n")
            file.write("two\n")
        self.assertEqual(self.texts(), {"link": "one\ntwo\n", "node1.log": "one\ntwo\n"})


class LevelTests(unittest.TestCase):
    def written(self, level: str) -> list[str]:
        path = Path(self.mktemp())
        log = Logger(observer=Level(level).observer(LogFile(path)))
        for each in LogLevel.iterconstants():
            log.emit(each, "{name}", name=each.name)
        return [line.split()[-1] for line in path.read_text().splitlines()]

    def test_events_below_the_level_are_dropped(self) -> None:
        names = ["debug", "info", "warn", "error", "critical"]
        for count, level in enumerate(names[:4]):
            self.assertEqual(self.written(level), names[count:])

    def test_component_levels_override_the_default_and_can_change(self) -> None:
        found: list[str] = []
        level = Level("warn", {"net": "debug", "core": "error"})
        observer = level.only(lambda event: found.append(event["log_namespace"]))  # type: ignore[arg-type]

        def logged() -> list[str]:
            found.clear()
            for name in ("txvbcast.net.link_manager", "txvbcast.core", "txvbcast.network", "twisted.web"):
                Logger(name, observer=observer).info("x")
                Logger(name, observer=observer).warn("x")
            return found

        self.assertEqual(
            logged(), ["txvbcast.net.link_manager", "txvbcast.net.link_manager", "txvbcast.network", "twisted.web"]
        )
        level.change("error", {"core": "warn"})
        self.assertEqual(logged(), ["txvbcast.core"])

    def test_component_covers_its_packages_whose_events_keep_their_names(self) -> None:
        found: list[LogEvent] = []
        observer = Level("info", {"ports": "error", "virt": "debug"}).only(found.append)  # type: ignore[arg-type]
        for name in ("api.listeners.tls_sniffer", "node.driver"):
            Logger(f"txvbcast.{name}", observer=observer).info("x")
        for name in ("txvbcast.adapters.aws", "txvbcast.node.driver", "other.adapters"):
            Logger(name, observer=observer).debug("x")
        self.assertEqual([event["log_namespace"] for event in found], ["txvbcast.node.driver", "txvbcast.adapters.aws"])


class RoutineEventTests(unittest.SynchronousTestCase):
    """Twisted's routine start and stop messages count as debug events."""

    def legacy(self, text: str, level: LogLevel = LogLevel.info) -> LogEvent:
        """Build an event as ``twisted.python.log.msg`` does."""
        return {"log_namespace": "log_legacy", "log_level": level, "log_format": "{log_text}", "log_text": text}

    def levels(self, minimum: str, events: list[LogEvent]) -> list[str]:
        """Return the levels with which ``events`` pass the filter."""
        passed: list[LogEvent] = []
        observer = Level(minimum).only(passed.append)  # type: ignore[arg-type]
        for event in events:
            observer(event)
        return [event["log_level"].name for event in passed]

    def test_routine_events_appear_only_at_debug_level(self) -> None:
        events = [
            self.legacy("_LinkFactory starting on 25010"),
            self.legacy("ApiSite starting on '\\x00vbcast-http-127.0.0.1:25012'"),
            self.legacy("(TCP Port 20011 Closed)"),
        ]
        log = Logger("txvbcast.net.link_manager", observer=events.append)  # type: ignore[arg-type]
        log.info("Starting factory {factory!r}", factory=object())
        log.info("Main loop terminated.")
        self.assertEqual(self.levels("info", events), [])
        self.assertEqual(self.levels("debug", events), ["debug"] * 5)
        self.assertEqual({event["log_level"] for event in events}, {LogLevel.info}, "other observers are unaffected")

    def test_warnings_errors_and_plugin_events_keep_their_level(self) -> None:
        events = [self.legacy("(TCP Port 20011 Closed)", LogLevel.error), self.legacy("Backup starting on 3")]
        Logger("twisted.internet.tcp", observer=events.append).warn("Main loop terminated.")  # type: ignore[arg-type]
        Logger("seats", observer=events.append).info("SeatFactory starting on 80")  # type: ignore[arg-type]
        self.assertEqual(self.levels("info", events), ["error", "info", "warn", "info"])
