"""``check_manager`` names each kind of mistake, and passes correct managers."""

import struct
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, EXAMPLES, blocks
from tests.testing import managers
from tests.testing.managers import PAYLOADS
from tests.tiers import extended
from txvbcast.kv.manager import KeyValueManager
from txvbcast.testing import ManagerMistake, check_manager
from txvbcast.wire.kv import delete_payload, put_payload


class MistakeTests(unittest.SynchronousTestCase):
    def assert_mistake(self, make: Callable[..., object], kind: str, text: str, **options: Any) -> ManagerMistake:
        mistake = self.assertRaises(ManagerMistake, check_manager, make, PAYLOADS, **options)
        self.assertEqual(mistake.kind, kind, str(mistake))
        self.assertIn(text, str(mistake))
        self.assertIn(f"seeds=[{mistake.seed}]", str(mistake))
        return mistake

    def test_random_result_is_not_deterministic(self) -> None:
        self.assert_mistake(managers.AddsRandomNumbers, "determinism", "is not deterministic: the result of b'")

    def test_time_in_the_snapshot_is_not_deterministic(self) -> None:
        self.assert_mistake(managers.StoresTheTime, "determinism", "the snapshot is")

    def test_random_row_is_not_deterministic(self) -> None:
        self.assert_mistake(managers.HasRandomRow, "determinism", "the checksum of the rows")

    def test_randomness_in_a_later_stage_is_not_blamed_on_that_stage(self) -> None:
        self.assert_mistake(managers.IsRandomOnlyInBroadcasts, "determinism", "the result of")

    def test_exception_without_prepare_is_the_cause(self) -> None:
        mistake = self.assert_mistake(managers.RaisesWithoutPrepare, "prepare", "needs prepare() before commit()")
        self.assertIsInstance(mistake.__cause__, KeyError)

    def test_manager_that_requires_a_vote_still_misses_prepare_while_absent(self) -> None:
        self.assert_mistake(managers.SkipsUnprepared, "prepare", "the result of")

    def test_exception_despite_prepare_is_a_mistake_in_commit(self) -> None:
        self.assert_mistake(managers.RaisesOnFive, "commit", "ZeroDivisionError")

    def test_field_that_affects_no_result_is_named_and_the_seed_repeats_the_failure(self) -> None:
        mistake = self.assert_mistake(managers.OmitsCount, "snapshot", "the attribute count", seeds=[7, 8])
        self.assertEqual(mistake.seed, 7)
        self.assert_mistake(managers.OmitsCount, "snapshot", str(mistake), seeds=[7])

    def test_result_of_the_wrong_type_is_a_mistake(self) -> None:
        self.assert_mistake(_seats(commit=lambda self, tx: "done"), "result", "of type str instead of bytes")
        self.assert_mistake(_seats(prepare=lambda self, tx: "yes"), "result", "voted 'yes'")

    def test_exception_in_abort_is_the_cause(self) -> None:
        mistake = self.assert_mistake(_seats(abort=lambda self, tx: {}[tx.index]), "abort", "failed to abort")
        self.assertIsInstance(mistake.__cause__, KeyError)

    def test_abort_that_changes_the_state_is_a_mistake(self) -> None:
        self.assert_mistake(_seats(abort=lambda self, tx: setattr(self, "free", 500)), "abort", "the snapshot is")

    def test_abort_that_keeps_the_reservation_is_a_mistake(self) -> None:
        self.assert_mistake(_seats(abort=lambda self, tx: None), "abort", "the attribute held")

    def test_missing_method_is_named(self) -> None:
        self.assert_mistake(type("Lacking", (managers.Tally,), {"restore": None}), "methods", "it lacks restore()")

    def test_empty_snapshot_is_a_mistake(self) -> None:
        self.assert_mistake(managers.HasEmptySnapshot, "snapshot", "snapshot() returned b''")

    @extended
    def test_stored_state_without_applied_seq_is_a_mistake(self) -> None:
        self.assert_mistake(managers.ForgetsAppliedSeq, "restart", "applied_seq", directory=self.mktemp())

    @extended
    def test_other_faulty_snapshots_are_found(self) -> None:
        self.assert_mistake(managers.OmitsPrivateField, "snapshot", "the result of")
        self.assert_mistake(managers.OmitsLatestPayload, "snapshot", "the attribute latest")
        self.assert_mistake(managers.MergesSnapshot, "snapshot", "on node")
        self.assert_mistake(managers.CannotRestore, "snapshot", "cannot restore its snapshot")
        self.assert_mistake(managers.ForgetsChangedRows, "snapshot", "the attribute rows")

    def test_seq_that_does_not_fit_is_a_mistake(self) -> None:
        def commit(manager: Any, tx: Any) -> bytes:
            struct.pack("I", tx.seq)
            return managers.Tally.commit(manager, tx)

        narrow = type("Narrow", (managers.Tally,), {"commit": commit})
        mistake = self.assert_mistake(narrow, "width", "64 bits, which they need after a recovery: a commit at seq 1")
        self.assertIsInstance(mistake.__cause__, struct.error)

    def test_incremental_manager_is_blamed_for_a_large_seq_but_not_for_missing_rows(self) -> None:
        def restore_rows(manager: Any, rows: Any, seq: int) -> None:
            struct.pack("I", seq)
            managers.Rows.restore_rows(manager, rows, seq)

        narrow = type("Narrow", (managers.Rows,), {"restore_rows": restore_rows})
        self.assert_mistake(narrow, "width", "a restore at seq 1", seeds=[0])
        check_manager(managers.HasFixedRow, PAYLOADS, seeds=[0])

    @extended
    def test_stored_seq_that_is_silently_changed_is_a_mistake(self) -> None:
        for column in (
            {"column": lambda seq: seq % 2**32},
            {"column": lambda seq: struct.unpack("f", struct.pack("f", seq))[0].__trunc__()},
            {"restored_column": lambda seq: min(seq, 2**31 - 1)},
        ):
            make = partial(managers.StoresSeq, **column)
            self.assert_mistake(make, "width", "at a restart after seq 1", seeds=[0], directory=self.mktemp())
        check_manager(managers.StoresSeq, PAYLOADS, seeds=[0], directory=self.mktemp())

    def test_check_that_would_test_nothing_is_rejected(self) -> None:
        self.assertRaises(ValueError, check_manager, managers.Tally, [])
        self.assertRaises(ValueError, check_manager, managers.Tally, PAYLOADS, seeds=[])
        self.assertIn("negative", str(self.assertRaises(ValueError, check_manager, managers.Tally, [b"-1"])))


def _example(page: str, name: str) -> Any:
    """Return a class from the first example of a page."""
    namespace: dict[str, Any] = {"__name__": "example"}
    exec(blocks((DOCS / "development" / page).read_text(), "python")[0], namespace)
    return namespace[name]


def _seats(**methods: Callable[..., object]) -> type:
    """Return the manager of the embedding example, with some methods replaced."""
    return type("Faulty", (_example("embedding.md", "Seats"),), methods)


class CorrectManagerTests(unittest.SynchronousTestCase):
    def test_local_attributes_and_varying_snapshots_pass(self) -> None:
        check_manager(managers.Untidy, PAYLOADS, seeds=[0])

    @extended
    def test_ignored_attribute_is_not_compared(self) -> None:
        check_manager(managers.OmitsLatestPayload, PAYLOADS, seeds=[0], ignore=["latest"])

    @extended
    def test_sliced_and_incremental_managers_pass(self) -> None:
        for make in (managers.Sliced, managers.Rows):
            check_manager(make, PAYLOADS, seeds=[0])

    @extended
    def test_key_value_store_passes(self) -> None:
        def draw(random: Random) -> bytes:
            key = random.choice("abcde")
            return random.choice([put_payload(key, random.randbytes(4)), put_payload(key, b"", 0), delete_payload(key)])

        check_manager(KeyValueManager, draw)

    @extended
    def test_examples_of_the_manual_pass(self) -> None:
        check_manager(_example("embedding.md", "Seats"), [b"row 7"], seeds=[0])
        accounts = _example("resource-managers.md", "Accounts")

        def make(directory: Any) -> object:
            manager = accounts("accounts", str(directory / "accounts.db"))
            manager.database.execute("PRAGMA synchronous = OFF")
            self.addCleanup(manager.database.close)
            return manager

        check_manager(make, [b"ann 10", b"ann -7", b"bob 3", b"?"], seeds=[0], directory=self.mktemp())

    @extended
    def test_tests_of_the_counter_example_pass(self) -> None:
        done = subprocess.run(
            [sys.executable, "-B", "-m", "unittest", "test_counter"],
            cwd=EXAMPLES,
            env={"PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=300,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("Ran 3 tests", done.stderr)
