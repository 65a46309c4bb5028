"""The session checks, on small hand-written evidence."""

import base64
import json
from pathlib import Path
from typing import Any

import attrs
from twisted.trial import unittest

from tests.blackbox.calibration import ANOMALIES, calibrate, undetected
from tests.blackbox.clients import REFUSED, UNKNOWN, Outcome, Unexpected, parse_response, payload_of
from tests.blackbox.diary import DiaryFactory, read_diaries
from tests.blackbox.history import Evidence, judge, outcomes, request_in, save, writes_in
from tests.simulation.checks.history_check import AFTER_ALL, ClientCall, Get, GetResult, Set, SetResult
from tests.simulation.checks.linearizability import Linearizability
from txvbcast.interfaces import Run
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import Entry, Flight, FlightId, Mode

WRITES = {"w1": Set("k", b"w1"), "w2": Set("k", b"w2"), "w3": Set("l", b"w3"), "w4": Set("k", None)}


def entry(seq: int, *names: str) -> Entry:
    """Return a log entry with the named writes."""
    items = tuple(payload_of(WRITES[name]) for name in names)
    labels = tuple(label_of_one("kv", name) for name in names)
    return Entry(seq, 1, Flight(FlightId(1, 1, seq), Mode.BROADCAST, 0, 1, items, labels=labels))


LOG = (entry(1, "w1"), entry(2, "w2", "w3"), entry(3, "w4"), entry(4, "w1"))
ASKED = (
    ClientCall("w1", WRITES["w1"], 0.0, 1.0, SetResult(True, 1, 0), (1, 0)),
    ClientCall("r1", Get("k"), 1.1, 1.2, GetResult(b"w1", 1), (1, AFTER_ALL)),
    ClientCall("w2", WRITES["w2"], 2.0, 3.0, SetResult(True, 2, 1), (2, 0)),
    ClientCall("w3", WRITES["w3"], 2.0),
    ClientCall("r2", Get("k"), 3.1, 3.2, GetResult(b"w2", 2), (2, AFTER_ALL)),
    ClientCall("r3", Get("k"), 3.3, 3.4, GetResult(b"w2", 2), (2, AFTER_ALL)),
    ClientCall("w4", WRITES["w4"], 4.0, 5.0, SetResult(True, 0, 2), (3, 0)),
    ClientCall("w5", Set("k", b"w5"), 5.0, refused=True),
)
LINES = ((1, 0, "w1"), (2, 0, "w2"), (2, 1, "w3"), (3, 0, "w4"))
EVIDENCE = Evidence(
    ASKED,
    {1: LOG, 2: LOG},
    {1: {"life1": LINES}, 2: {"life1": LINES[:2], "life2": LINES}},
    {k: {"l": (b"w3", 2)} for k in (1, 2)},
)


class EvidenceTests(unittest.TestCase):
    """Two nodes have four writes. One write has a duplicate, one got no response, and a fifth was rejected."""

    def assert_complaint(self, words: str, **changes: Any) -> None:
        """Check that the changed evidence causes a violation that contains ``words``."""
        complaints = judge(attrs.evolve(EVIDENCE, **changes)).complaints
        self.assertTrue(any(words in complaint for complaint in complaints), complaints)

    def test_consistent_evidence_passes(self) -> None:
        result = judge(EVIDENCE)
        self.assertEqual(result.complaints, ())
        self.assertTrue(result.is_good)
        self.assertEqual([write.place for write in writes_in(LOG)], [(1, 0), (2, 0), (2, 1), (3, 0)])

    def test_unequal_or_incomplete_logs_are_reported(self) -> None:
        self.assert_complaint("node 1 has 4 entries, node 2 has 3", logs={1: LOG, 2: LOG[:3]})
        self.assert_complaint("node 1 has Entry", logs={1: LOG, 2: (*LOG[:3], entry(4, "w2"))})
        self.assert_complaint("has gaps", logs={1: LOG[1:], 2: LOG[1:]})

    def test_missing_extra_or_reordered_applies_are_reported(self) -> None:
        good = {"life1": LINES}
        self.assert_complaint("has applied 3 of 4", delivered={1: good, 2: {"life1": LINES, "life2": LINES[:3]}})
        self.assert_complaint(
            "more transactions than the log", delivered={1: good, 2: {"life1": (*LINES, (4, 0, "w1"))}}
        )
        swapped = (LINES[0], LINES[2], LINES[1], LINES[3])
        self.assert_complaint("applied different transactions", delivered={1: good, 2: {"life1": swapped}})

    def test_incarnations_are_ordered_by_number_and_not_alphabetically(self) -> None:
        incarnations = {f"life{number}": LINES[:1] for number in range(1, 10)}
        self.assertEqual(judge(attrs.evolve(EVIDENCE, delivered={1: {**incarnations, "life10": LINES}})).complaints, ())

    def test_keys_that_differ_from_the_log_are_reported(self) -> None:
        self.assert_complaint("the keys of node 2", stores={1: {"l": (b"w3", 2)}, 2: {}})

    def test_applied_rejected_write_and_stale_read_are_reported(self) -> None:
        self.assert_complaint("was refused", asked=[*ASKED[:-2], ClientCall("w4", WRITES["w4"], 4.0, refused=True)])
        stale = ClientCall("stale", Get("k"), 9.0, 9.5, GetResult(b"w1", 1), (1, AFTER_ALL))
        self.assert_complaint("not linearizable", asked=[*ASKED, stale])

    def test_calibration_detects_every_anomaly(self) -> None:
        stale = ClientCall("stale", Get("k"), 9.0, 9.5, GetResult(b"w1", 1), (1, AFTER_ALL))
        results = calibrate(EVIDENCE, [stale], seed=1)
        self.assertEqual(set(results), {"a stale read", *ANOMALIES})
        self.assertEqual(undetected(results), [])

    def test_calibration_reports_undetected_anomalies(self) -> None:
        """A passing result for every anomaly simulates checks that detect nothing."""
        good = judge(EVIDENCE)
        results = dict.fromkeys(("a stale read", *ANOMALIES), good)
        self.assertEqual(len(undetected(results)), 6)
        self.assertIs(good.finding.verdict, Linearizability.LINEARIZABLE)

    def test_calibration_fails_if_the_history_is_too_short(self) -> None:
        error = self.assertRaises(AssertionError, calibrate, attrs.evolve(EVIDENCE, asked=ASKED[:2]), [], 1)
        self.assertIn("too short", str(error))

    def test_operations_are_counted_by_outcome(self) -> None:
        expected = {"reads answered": 3, "writes answered": 3, "writes refused": 1, "writes unknown": 1}
        self.assertEqual(outcomes(ASKED), expected)

    def test_history_is_saved_as_one_line_per_operation(self) -> None:
        path = Path(self.mktemp())
        save(ASKED, path)
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        self.assertEqual([line["name"] for line in lines], [asked.name for asked in ASKED])
        self.assertEqual(lines[0]["request"], {"key": "k", "value": "w1", "if_version": None})


class PayloadTests(unittest.TestCase):
    def test_independent_decoder_reads_the_stores_payloads(self) -> None:
        for request in (*WRITES.values(), Set("k", b"v", 0), Set("k", None, 7)):
            self.assertEqual(request_in(payload_of(request)), request)


class DiaryTests(unittest.TestCase):
    def test_each_incarnation_gets_its_own_file(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        for _ in range(2):
            manager = DiaryFactory().make("kv", {"directory": str(directory)})
            payloads = [payload_of(WRITES[name]) for name in ("w1", "w2")]
            labels = [label_of_one("kv", name) for name in ("w1", "w2")]
            manager.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", 7, range(2), payloads, labels))
        self.assertEqual(read_diaries(directory), {f"life{k}": [(7, 0, "w1"), (7, 1, "w2")] for k in (1, 2)})

    def test_truncated_last_line_is_ignored(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / "life1").write_text('[1, 0, "w1"]\n[2, 0')
        (directory / "life2").write_text("")
        self.assertEqual(read_diaries(directory), {"life1": [(1, 0, "w1")], "life2": []})


class ResponseTests(unittest.TestCase):
    def parse(self, method: str, status: int, document: object, **headers: str) -> Outcome:
        """Parse a response whose body is ``document``, which is encoded as JSON unless it is bytes."""
        content = document if isinstance(document, bytes) else json.dumps(document).encode()
        return parse_response(
            Get("k"), method, status, {name.replace("_", "-"): text for name, text in headers.items()}, content
        )

    def test_read_response_gives_value_version_and_position(self) -> None:
        self.assertEqual(
            self.parse("GET", 200, b"v", vbcast_version="3", vbcast_applied="9"),
            Outcome(answer=GetResult(b"v", 3), place=(9, AFTER_ALL)),
        )
        self.assertEqual(
            self.parse("GET", 404, {"type": "urn:txvbcast:error:not-found", "applied": 9}),
            Outcome(answer=GetResult(None, 0), place=(9, AFTER_ALL)),
        )

    def test_write_response_gives_result_and_position(self) -> None:
        document = {"version": 3, "found_version": 2, "seq": 3, "index": 1}
        self.assertEqual(self.parse("PUT", 200, document), Outcome(answer=SetResult(True, 3, 2), place=(3, 1)))
        result = base64.b64encode(bytes.fromhex("94c30600a0")).decode()  # done; version 6, found 0, no reason
        document = {"seq": 6, "index": 0, "result_b64": result}
        self.assertEqual(self.parse("POST", 200, document), Outcome(answer=SetResult(True, 6, 0), place=(6, 0)))

    def test_problem_documents_map_to_rejected_or_unknown(self) -> None:
        for kind, wanted in (
            ("aborted", REFUSED),
            ("overloaded", REFUSED),
            ("no-quorum", REFUSED),
            ("outcome-unknown", UNKNOWN),
        ):
            self.assertEqual(self.parse("PUT", 500, {"type": f"urn:txvbcast:error:{kind}"}), wanted)

    def test_other_problem_documents_raise_unexpected(self) -> None:
        for kind in ("internal-error", "bad-request", "not-found"):
            with self.assertRaises(Unexpected):
                self.parse("PUT", 500, {"type": f"urn:txvbcast:error:{kind}"})
