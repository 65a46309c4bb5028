"""Run the fuzzer on each target, check the corpus, and check that the fuzzer detects every mutant.

See ``docs/contributing/testing.md``. Each fuzzer run uses a separate process, because the fuzzer exits it.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from unittest import mock

from packaging.requirements import Requirement
from twisted.trial import unittest

from tests import child_timeouts, fuzz
from tests.fuzz import CORPUS, TARGETS, client_frames, corpus_selection, datagrams, frames, http2, runner, samples
from tests.fuzz.mutants import MUTANTS, Mutant
from tests.tiers import THOROUGH, extended, thorough
from tests.wire.samples import CLUSTER_ID
from txvbcast.config import schema
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import CLIENT_OPCODES
from txvbcast.wire.codec import FrameDecoder
from txvbcast.wire.datagram import decode_datagram
from txvbcast.wire.messages import DATAGRAM_TYPES, OPCODES, Message

#: Seconds to fuzz each target. Each run uses a new seed.
SECONDS = 60 if THOROUGH else 10

#: A mutant must be detected within this many executions for one of the seeds. Several short attempts work better than
#: one long one, because the fuzzer sometimes gets stuck in one area.
MUTANT_RUNS = 5_000
MUTANT_SEEDS = (1, 2, 3, 4)
MUTANT_SECONDS = 240

#: Minimum number of executions per target.
RUNS_MIN = {
    "frames": 10_000, "strangers": 2_000, "client_frames": 5_000, "http2": 5_000, "entrances": 2_000,
    "logins": 2_000, "joins": 1_000,
    "datagrams": 10_000, "config": 1_000, "etcd_snapshots": 1_000,
}  # fmt: skip

CORPUS_BYTES_MAX = 1 << 20


class CorpusTests(unittest.TestCase):
    """The shipped corpus. These tests do not need the fuzzer."""

    def test_no_corpus_input_violates_a_property(self) -> None:
        for target in TARGETS:
            check = fuzz.check_of(target)
            for name, data in samples.corpus(target).items():
                try:
                    check(data)
                except Exception as error:
                    raise AssertionError(f"{target}/{name} violates a property") from error

    def test_corpus_streams_pass_in_every_connection_state(self) -> None:
        """The fuzzer itself tries only one connection state per input."""
        for data in samples.corpus("frames").values():
            for size in (1, 7, 4096):
                frames.check_links(data, size)
        for data in samples.corpus("client_frames").values():
            for size in (1, 7, 4096):
                client_frames.check_connections(data, size)

    def test_corpus_has_a_sample_of_every_message_type(self) -> None:
        read: set[type[Message]] = set()
        for data in samples.valid("frames").values():
            read |= {type(message) for message in FrameDecoder().feed(data)}
        self.assertEqual(read, set(OPCODES.values()))
        from_clients: set[type] = set()
        for data in samples.valid("client_frames").values():
            from_clients |= {type(message) for message in FrameDecoder(family=CLIENTS).feed(data)}
        self.assertEqual(from_clients, set(CLIENT_OPCODES.values()))
        sent = {type(decode_datagram(data, CLUSTER_ID)[1]) for data in samples.valid("datagrams").values()}
        self.assertEqual(sent, set(DATAGRAM_TYPES))

    def test_only_the_shortest_input_with_new_coverage_is_kept(self) -> None:
        check = fuzz.check_of("datagrams")
        good = samples.valid("datagrams")["Heartbeat"]
        shipped = [good, good]  # the receiver treats the first heartbeat of a sender differently
        self.assertEqual(corpus_selection.chosen(check, shipped, [good, b"yy", b"x"]), [b"x"])

    def test_corpus_stays_below_its_size_limit(self) -> None:
        size_bytes = sum(path.stat().st_size for path in CORPUS.rglob("*") if path.is_file())
        self.assertLess(size_bytes, CORPUS_BYTES_MAX)


@thorough
class MutationTests(unittest.TestCase):
    """The targets' structure-aware mutators."""

    def test_most_mutated_inputs_pass_header_and_checksum_validation(self) -> None:
        for target, enters in (
            ("frames", lambda data: bool(frames.split_frames(data).frames)),
            ("client_frames", lambda data: bool(frames.split_frames(data, CLIENTS).frames)),
            ("http2", lambda data: bool(http2.split_frames(data))),
            ("datagrams", lambda data: datagrams.wanted(data) is not None),
        ):
            good = samples.valid(target).values()
            made = [self.made(target, data, seed) for data in good for seed in range(1, 40)]
            self.assertGreater(sum(map(enters, made)), len(made) // 2, target)
            self.assertGreater(len(set(made)), len(made) // 2, target)

    def test_mutation_is_deterministic_and_respects_the_size_limit(self) -> None:
        for target in TARGETS:
            for data in samples.corpus(target).values():
                for seed in range(1, 20):
                    made = self.made(target, data, seed)
                    self.assertEqual(made, self.made(target, data, seed))
                    self.assertLessEqual(len(made), fuzz.INPUT_BYTES_MAX)

    def made(self, target: str, data: bytes, seed: int) -> bytes:
        """Mutate ``data``, with a one-byte change standing in for the fuzzer's own mutator."""
        rng = Random(seed)

        def blind(given: bytes, bytes_max: int) -> bytes:
            at = rng.randrange(len(given) + 1)
            return (given[:at] + rng.randbytes(1) + given[at + 1 :])[:bytes_max]

        other: bytes = fuzz.target(target).mutate(data, fuzz.INPUT_BYTES_MAX, seed, blind)
        return other


@extended
class FuzzCase(unittest.TestCase):
    """Base class for tests that need the fuzzer. They keep the normal priority, because each input has a timeout."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        if reason := runner.unavailable_reason():
            raise unittest.SkipTest(reason)


@thorough
class TargetTests(FuzzCase):
    def test_fuzzing_finds_no_violation_in_any_target(self) -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(self.fuzzed, TARGETS))

    def fuzzed(self, target: str) -> None:
        """Fuzz one target, repeating the run until it reaches the minimum number of executions."""
        runs = 0
        while runs < RUNS_MIN[target]:
            outcome = runner.fuzz(target, SECONDS)
            if outcome.found is not None:
                self.fail(runner.finding(target, outcome))
            self.assertEqual(outcome.status, 0, outcome.output)
            self.assertGreater(outcome.progress.runs, 0, target)
            runs += outcome.progress.runs


@thorough
class MutantTests(FuzzCase):
    """The fuzzer detects each mutant. A test method for each entry of ``MUTANTS`` is added below."""

    def check(self, name: str, mutant: Mutant) -> None:
        for seed in MUTANT_SEEDS:
            outcome = runner.fuzz(mutant.target, MUTANT_SECONDS, seed, MUTANT_RUNS, name, found=self.folder)
            if outcome.found is not None:
                break
        found = outcome.found
        assert found is not None, f"not found in {outcome.progress}: {outcome.output}"
        # Not a timeout or out-of-memory finding.
        self.assertTrue(found.name.startswith(f"{mutant.target}-crash-"), found)
        if mutant.hidden:
            self.assertGreater(outcome.progress.runs, len(samples.corpus(mutant.target)))


def _add_mutant_tests() -> None:
    for name, mutant in MUTANTS.items():

        def test(self: MutantTests, name: str = name, mutant: Mutant = mutant) -> None:
            self.check(name, mutant)

        setattr(MutantTests, f"test_detects_{name.replace(' ', '_')}", test)


_add_mutant_tests()


class CommandTests(FuzzCase):
    """``python -m tests.fuzz``."""

    def run_command(self, *words: str) -> tuple[int, str]:
        """Run the command, and return its exit status and combined output."""
        command = [sys.executable, "-m", "tests.fuzz", *words]
        ran = child_timeouts.run(command, 300, cwd=runner.ROOT, text=True)
        return ran.returncode, ran.stdout + ran.stderr

    @thorough
    def test_progress_shows_executions_rate_and_coverage(self) -> None:
        status, output = self.run_command("--target", "datagrams", "--seconds", "1", "--seed", "1")
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"\d s: \d+ executions, \d+/s, coverage \d+, corpus \d+")

    def test_replay_of_a_valid_input_succeeds(self) -> None:
        path = Path(self.mktemp()).absolute()
        path.write_bytes(samples.valid("frames")["Read"])
        status, output = self.run_command("--target", "frames", "--replay", str(path))
        self.assertEqual((status, output), (0, f"{path}: {path.stat().st_size} bytes, no property violated\n"))

    @thorough
    def test_saved_input_reproduces_the_bug_without_the_fuzzer(self) -> None:
        outcome = runner.fuzz("config", MUTANT_SECONDS, MUTANT_SEEDS[0], mutant="keys unquoted", found=self.folder)
        assert outcome.found is not None
        data = outcome.found.read_bytes()
        output = runner.finding("config", outcome)
        self.assertIn(data.hex(), output)
        self.assertIn(f"--target config --replay {outcome.found}", output)
        self.assertIn("AssertionError", output)
        with mock.patch.object(schema, "_shown", lambda raw: raw):
            self.assertRaises(AssertionError, fuzz.check_of("config"), data)
        fuzz.check_of("config")(data)


class UnavailableFuzzerTests(unittest.TestCase):
    """Platforms without the fuzzer, and fuzzer processes that hang."""

    def test_fuzzer_is_expected_exactly_where_requirements_install_it(self) -> None:
        (line,) = re.findall("^atheris==.*$", (runner.ROOT / "requirements.txt").read_text(), re.MULTILINE)
        marker = Requirement(line.rstrip(" \\")).marker
        assert marker is not None
        self.assertEqual(marker.evaluate(), runner.unavailable_reason() is None)

    def test_unsupported_platform_is_named_in_the_reason(self) -> None:
        with mock.patch("platform.machine", lambda: "riscv64"):
            self.assertIn("atheris 3.1.0 has no wheel for Linux riscv64", runner.unavailable_reason() or "")

    def test_hanging_child_is_killed_after_its_timeout(self) -> None:
        command = [sys.executable, "-c", "import time; print('well', flush=True); time.sleep(1000)"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as child:
            outcome = runner.followed(child, 1.0, lambda progress: None)
        self.assertEqual((outcome.status, outcome.output), (-9, "well\n"))
