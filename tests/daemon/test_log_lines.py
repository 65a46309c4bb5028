"""Tests of the text and JSON log formats, including the escaping of user-supplied text."""

import io
import json
import os
import re
from typing import Any

from twisted.logger import Logger, LogLevel, PredicateResult, formatEventAsClassicLogText, textFileLogObserver
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests import ROOT
from txvbcast.config import LOG_PARTS
from txvbcast.daemon.log_lines import Format, as_json, as_text, is_journal, with_priority
from txvbcast.daemon.logs import Level
from txvbcast.errors import ConfigError

#: A hostile name, with a forged log line, terminal escapes and unusual line endings.
ODD = "a\n2026-11-22T14:02:44+0000 [txvbcast#critical] b\r\x1b[31m\x9b2J\u2028\u202e\x00{c}"


class FormatTests(unittest.SynchronousTestCase):
    def events(self, *calls: Any) -> list[dict[str, Any]]:
        """Pass a logger to each of ``calls``, and return the events that they emit."""
        found: list[dict[str, Any]] = []
        log = Logger("txvbcast.node.driver", observer=found.append)  # type: ignore[arg-type]
        for call in calls:
            call(log)
        return found

    def failure(self, text: str = "no") -> Failure:
        try:
            raise ValueError(text)
        except ValueError:
            return Failure()

    def test_text_format_matches_twisteds(self) -> None:
        events = self.events(
            lambda log: log.info("node {node_id} (ü) of {cluster!r}", node_id=1, cluster="a"),
            lambda log: log.warn("100 %"),
            lambda log: log.failure("it failed", self.failure()),
            lambda log: log.info(""),
        )
        file = io.StringIO()
        for event in events:
            self.assertEqual(as_text(event), formatEventAsClassicLogText(event) or "")
            textFileLogObserver(file)(event)
        self.assertEqual("".join(map(as_text, events)), file.getvalue())

    def test_control_characters_in_names_are_escaped(self) -> None:
        (event,) = self.events(lambda log: log.info("{record[name]} and {name}", record={"name": ODD}, name=ODD))
        text = as_text(event)
        self.assertTrue(text[:-1].isprintable())
        self.assertIn("a\\n2026-11-22T14:02:44+0000 [txvbcast#critical] b\\r\\x1b[31m\\x9b2J\\u2028", text)
        line = as_json(event)
        self.assertTrue(line[:-1].isprintable() and line[:-1].isascii())
        document = json.loads(line)
        self.assertEqual((document["name"], document["record"]), (ODD, {"name": ODD}))

    def test_traceback_lines_cannot_be_mistaken_for_new_events(self) -> None:
        (event,) = self.events(lambda log: log.failure("it failed", self.failure(ODD)))
        first, *others = as_text(event)[:-1].split("\n")
        self.assertTrue(first.endswith("[txvbcast.node.driver#critical] it failed"))
        self.assertTrue(all(line[0] == "\t" and line[1:].isprintable() for line in others))
        self.assertIn(ODD, json.loads(as_json(event))["traceback"])

    def test_config_error_has_one_line_per_problem(self) -> None:
        error = ConfigError("f:3: one\nf:4: two \x1b")
        (event,) = self.events(lambda log: log.error("as before: {error}", error=error))
        self.assertTrue(as_text(event).endswith("] as before: f:3: one\n\tf:4: two \\x1b\n"))
        self.assertEqual(json.loads(as_json(event))["message"], "as before: f:3: one\nf:4: two \\x1b")

    def test_json_has_the_serializable_fields_of_the_event(self) -> None:
        facts = {"absence": "1.2.3", "s": float("inf"), "count": 3, "is_new": True, "event": {"id": 7, "x": {1}}}
        (event,) = self.events(lambda log: log.warn("{thing} {count}", thing=b"b", time="no", **facts))
        event["log_time"] = 1795357044.9204
        document = json.loads(as_json(event))
        self.assertEqual(
            document,
            {
                "time": "2026-11-22T14:17:24.920+00:00",
                "level": "warn",
                "logger": "txvbcast.node.driver",
                "message": "b'b' 3",
                **facts,
                "s": "inf",
                "event": {"id": 7, "x": "{1}"},
            },
        )

    def test_correlation_ids_are_appended_unless_already_in_the_message(self) -> None:
        events = self.events(
            lambda log: log.info("node 1 is back", absence="1.2.3", count=3),
            lambda log: log.info("node 1 is back", absence=""),
            lambda log: log.info("flight {flight} is given up", flight="1.1.7"),
            lambda log: log.info("mastership", epoch="2.1"),
        )
        messages = [as_text(event)[:-1].partition("] ")[2] for event in events]
        wanted = [
            "node 1 is back [absence 1.2.3]",
            "node 1 is back",
            "flight 1.1.7 is given up",
            "mastership [epoch 2.1]",
        ]
        self.assertEqual(messages, wanted)

    def test_event_without_text_writes_nothing(self) -> None:
        (event,) = self.events(lambda log: log.info("", count=1))
        self.assertEqual((as_text(event), as_json(event)), ("", ""))

    def test_each_line_starts_with_its_syslog_priority(self) -> None:
        events = self.events(*(lambda log, level=level: log.emit(level, "x") for level in LogLevel.iterconstants()))
        writes: tuple[Format, ...] = (as_text, as_json)
        for write in writes:
            self.assertEqual([with_priority(write)(event)[:3] for event in events], ["<7>", "<6>", "<4>", "<3>", "<2>"])
        (event,) = self.events(lambda log: log.failure("it failed", self.failure()))
        lines = with_priority(as_text)(event).splitlines()
        self.assertGreater(len(lines), 2)
        self.assertEqual({line[:3] for line in lines}, {"<2>"})


class JournalTests(unittest.SynchronousTestCase):
    def test_only_the_stream_that_systemd_names_is_the_journal(self) -> None:
        """A process may inherit the variable while its output is redirected elsewhere."""
        one, other = os.pipe()
        with os.fdopen(one), os.fdopen(other, "w") as stream:
            found = os.fstat(other)
            name = f"{found.st_dev}:{found.st_ino}"
            self.assertTrue(is_journal(stream, {"JOURNAL_STREAM": name}))
            self.assertFalse(is_journal(stream, {"JOURNAL_STREAM": f"{name}0"}))
            self.assertFalse(is_journal(stream, {}))
            self.assertFalse(is_journal(io.StringIO(), {"JOURNAL_STREAM": name}))


class PartsTests(unittest.SynchronousTestCase):
    """The keys of ``log.levels``."""

    def parts_that_silence(self, namespace: str) -> list[str]:
        event = {"log_namespace": namespace, "log_level": LogLevel.info}
        return [part for part in LOG_PARTS if Level("info", {part: "error"})(event) is PredicateResult.no]

    def test_every_logger_belongs_to_exactly_one_part(self) -> None:
        used = {"core", "audit"}  # node/flight_trace.py and security/audit.py log under these names
        for path in (ROOT / "txvbcast").rglob("*.py"):
            if re.search(r"= Logger\(\)", path.read_text()):
                parts = self.parts_that_silence(".".join(path.relative_to(ROOT).with_suffix("").parts))
                self.assertEqual(len(parts), 1, path)
                used.update(parts)
        self.assertEqual(used, set(LOG_PARTS))

    def test_released_keys_control_the_modules_that_they_did_at_release(self) -> None:
        for part, module in (
            ("control", "api.http.site"),
            ("control", "api.native.protocol"),
            ("control", "api.fd_limits"),
            ("etcd", "api.grpc.dispatch"),
            ("etcd", "api.http2.connection"),
            ("node", "kv.lessor"),
            ("ports", "api.listeners.tls_sniffer"),
            ("virt", "adapters.pause"),
        ):
            self.assertEqual(self.parts_that_silence(f"txvbcast.{module}"), [part])
