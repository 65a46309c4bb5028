"""Tests of the model checker: it finds mutants, its counterexamples replay, and the real protocol passes."""

import os
import re
import sys
from collections.abc import Generator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner
from twisted.internet.defer import Deferred, DeferredSemaphore, gatherResults, inlineCallbacks
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial.unittest import TestCase

from tests.core.samples import config, stored
from tests.sim.mutants import MUTANTS, Mutant, candidate_keeps_own_log
from tests.simulation.explore.__main__ import main
from tests.simulation.explore.replay import Replay, replay
from tests.simulation.explore.scopes import SCOPES
from tests.simulation.explore.search import Search, SearchEvent, SearchResult, State
from tests.simulation.explore.state_codec import FAR_S, OLD_S, TIMEOUT_S, InternTable, RestorableReplica, quantised
from tests.simulation.explore.trace import SETTLED, read, shown, text_of, written
from tests.tiers import THOROUGH, cpu_bound, extended, thorough
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.replica import Replica

#: Each mutant must be found within this many states of its scope.
STATES_TO_FIND = 400_000
#: Scopes that can be exhausted within STATES_MAX states. The extended tier exhausts the small one, and the thorough
#: tier all of them.
SMALL, LARGE, STATES_MAX = ("handover",), ("voted", "frozen", "votes", "votes-four"), 3_000_000
#: Number of states that the thorough tier searches in each other scope.
FAR = {
    "two": 200_000, "three": 200_000, "crash": 300_000, "windows": 200_000, "disks": 200_000, "clones": 100_000,
    "pair-disks": 100_000, "handover-claim": 100_000, "pair": 150_000, "standing": 100_000, "four": 100_000,
    "parted": 150_000, "voted-claim": 100_000, "states": 200_000,
    "joining": 100_000, "leaving": 100_000, "members": 100_000, "exchange": 100_000,
    "stand-in": 100_000, "evacuation": 100_000, "platform": 100_000, "pair-waits": 100_000, "backup": 100_000,
}  # fmt: skip
#: Number of states that the extended tier searches in each scope that it does not exhaust.
NEAR = 200
#: Number of scopes to search in parallel, each in its own process.
PROCESSES = 2


def search(scope: str, states_max: int) -> SearchResult:
    """Search a scope without a time limit."""
    return Search(SCOPES[scope]).run(states_max, float("inf"))


@thorough
@cpu_bound
class MutantSearchTests(TestCase):
    """The model checker finds each mutant, and the counterexample replays with production drivers."""

    def _find(self, mutation: Mutant) -> None:
        with mutation.patch():
            result = search(mutation.scope, STATES_TO_FIND)
            found = result.counterexample
            self.assertIsNotNone(found, f"{mutation.name} is not found in scope {mutation.scope}")
            assert found is not None
            by = f"invariant {mutation.broken}" if mutation.broken else "a node stopped with an error"
            self.assertTrue(found.what.startswith(f"{by}: "), found.what)
            again = replay(read(written(found)))
        self.assertEqual(again, found.what)
        self.flushLoggedErrors()  # the driver logs an exception from its core
        self.assertIn(found.what, shown(found))


def _add_mutant_tests() -> None:
    for name, mutation in MUTANTS.items():
        if not mutation.scope:
            continue

        def test(self: MutantSearchTests, mutation: Mutant = mutation) -> None:
            self._find(mutation)

        test.__doc__ = mutation.what
        setattr(MutantSearchTests, f"test_{name}", test)


_add_mutant_tests()


@cpu_bound
@extended
class FidelityTests(TestCase):
    """The search's shortcuts do not change behaviour compared with long-lived production drivers."""

    timeout = 3600  # at low priority, a subprocess may get hardly any CPU time

    def test_random_walks_give_drivers_the_same_state_and_messages(self) -> None:
        for name in (name for name, scope in SCOPES.items() if not scope.has_snapshots):
            for seed in range(3 if THOROUGH else 1):
                self._walk(name, Random(f"{name} {seed}"))

    def _walk(self, name: str, random: Random) -> None:
        walked, drivers = Search(SCOPES[name]), Replay(SCOPES[name])
        state, events = walked.record(walked.settle)
        assert state is not None
        self._do(drivers, events)
        drivers.do(read(f"scope {name}\n{SETTLED}").lines[0])
        for _ in range(25):
            successors = list(walked.successors(state))
            if not successors:
                return
            action, after = random.choice(successors)
            _, events = walked.record(partial(walked.apply, state, action))
            self._do(drivers, events)
            state = after
            self._compare(walked, state, drivers)

    def _do(self, drivers: Replay, events: tuple[SearchEvent, ...]) -> None:
        for event in events:
            drivers.do(read(f"scope {drivers.scope.name}\n{text_of(event)}").lines[0])

    def _compare(self, walked: Search, state: State, drivers: Replay) -> None:
        expected = [(local.facts, local.durable) for local in walked.nodes(state)]
        self.assertEqual([(local.facts, local.durable) for local in drivers.locals()], expected)
        self.assertLessEqual(walked.in_progress(state), set(drivers.packets))

    @thorough
    def test_search_is_identical_under_any_hash_seed(self) -> Deferred[None]:
        return self._compare_seeds()

    @inlineCallbacks
    def _compare_seeds(self) -> Generator[Deferred[Any], Any]:
        runs = yield gatherResults([explored("two", 20_000 if THOROUGH else 1_000, seed) for seed in ("1", "2")])
        one, two = (re.sub(r"[\d,]+ states per second, [\d.]+ s", "", text) for text in runs)
        self.assertEqual(one, two)


def explored(scope: str, states_max: int, hash_seed: str = "0") -> Deferred[str]:
    """Run the model checker in a subprocess and return its output. Fail if it finds a violation."""
    finished = getProcessOutputAndValue(
        sys.executable,
        [
            "-m",
            "tests.simulation.explore",
            "--scope",
            scope,
            "--states-max",
            str(states_max),
            "--seconds-max",
            "100000",
        ],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
    )

    def check(answer: tuple[bytes, bytes, int]) -> str:
        out, err, status = answer
        assert status == 0, f"{out.decode()}\n{err.decode()}"
        return out.decode()

    return finished.addCallback(check)


@cpu_bound
@extended
class ScopeTests(TestCase):
    """The protocol passes its small scopes in full, and the first part of the larger ones."""

    timeout = 3600  # trial's default of two minutes would make the result depend on the machine's speed

    def test_no_violation_near_the_start_of_any_scope(self) -> None:
        self.assertEqual({*SMALL, *LARGE, *FAR}, set(SCOPES))
        states = 0
        for name in SCOPES:  # starting a process for each would take as long as its search
            result = search(name, STATES_MAX if name in SMALL else NEAR)
            if result.counterexample is not None:
                self.fail(f"{name}: {shown(result.counterexample)}")
            self.assertEqual(result.exhausted, name in SMALL, name)
            states += result.states
        self.assertGreater(states, NEAR * len(SCOPES))

    @thorough
    @inlineCallbacks
    def test_no_violation_in_a_million_states(self) -> Generator[Deferred[Any], Any]:
        states = yield self._search_all({**dict.fromkeys((*LARGE, *SMALL), STATES_MAX), **FAR})
        self.assertGreaterEqual(states, 1_000_000)

    @thorough
    def test_scopes_reach_both_rules_for_the_return_of_votes(self) -> None:
        reached: set[CoverageProbe] = set()
        self.patch(ReplicaContext, "reach", lambda context, probe: reached.add(probe))
        search("votes", 5_000)
        self.assertIn(CoverageProbe.VOTE_RETURNED_AT_ONCE, reached)
        search("votes-four", 5_000)
        self.assertIn(CoverageProbe.VOTE_RETURNED_AFTER_ROLL_CALL, reached)

    @inlineCallbacks
    def _search_all(self, scopes: dict[str, int]) -> Generator[Deferred[Any], Any, int]:
        """Search each scope up to its number of states, and return the number of states visited."""
        processes = DeferredSemaphore(PROCESSES)
        self.assertEqual(set(scopes), set(SCOPES))
        texts = yield gatherResults([processes.run(explored, name, states) for name, states in scopes.items()])
        states = 0
        for name, text in zip(scopes, texts, strict=True):
            self.assertEqual("exhausted" in text, scopes[name] == STATES_MAX, text)
            found = re.match(r"[\w-]+: ([\d,]+) states", text)
            states += int(found[1].replace(",", "")) if found else 0
        return states


class StateCodecTests(TestCase):
    def test_times_are_rounded_to_timeout_precision(self) -> None:
        pairs = (
            (-2 * TIMEOUT_S, OLD_S), (-TIMEOUT_S, OLD_S), (-TIMEOUT_S / 4, 0.0), (0.0, 0.0), (0.5, 0.5),
            (TIMEOUT_S - 2, TIMEOUT_S), (3 * TIMEOUT_S, FAR_S), (float("-inf"), OLD_S),
        )  # fmt: skip
        for relative_s, expected in pairs:
            self.assertEqual(quantised(relative_s), expected)
        self.assertEqual(quantised(-TIMEOUT_S / 4, exact=True), -TIMEOUT_S / 4)
        self.assertEqual(quantised(-4 * TIMEOUT_S, exact=True), OLD_S)

    def test_unknown_type_in_replica_raises_type_error(self) -> None:
        replica = Replica(config(), stored())
        restorable = RestorableReplica(replica, InternTable())
        replica.vms = object()  # type: ignore[assignment]
        self.assertRaises(TypeError, restorable.read)

    def test_coverage_probes_are_not_part_of_the_state(self) -> None:
        replica = Replica(config(), stored())
        restorable = RestorableReplica(replica, InternTable())
        before = restorable.read()
        replica.context.reached.add("mark")
        self.assertEqual(restorable.read(), before)


@thorough
class CommandTests(TestCase):
    """``python -m tests.simulation.explore``."""

    def _call(self, *words: str) -> Any:
        return CliRunner().invoke(main, words)

    def test_saved_counterexample_replays_only_with_the_mutant(self) -> None:
        path = self.mktemp()
        with candidate_keeps_own_log():
            found = self._call("--scope", "three", "--save", path)
            self.assertEqual(found.exit_code, 1, found.output)
            self.assertIn("invariant 3", found.output)
            again = self._call("--replay", path)
        self.assertEqual(again.exit_code, 1, again.output)
        self.assertIn("invariant 3", again.output)
        fixed = self._call("--replay", path)
        self.assertEqual(fixed.exit_code, 1)
        self.assertIn(path, fixed.output)

    def test_search_that_hits_a_limit_reports_it(self) -> None:
        self.assertIn("bounded: 3000 states", self._call("--scope", "three", "--states-max", "3000").output)
        self.assertIn("bounded: the time", self._call("--scope", "three", "--seconds-max", "0.01").output)

    def test_invalid_trace_is_reported_with_its_line(self) -> None:
        cases = {
            "": "the first line of a trace must be",
            "scope nine": "unknown scope 'nine'",
            "scope two\n1 restart\n1 jumps": "line 3: unknown event 'jumps'",
            "scope two\nhello": "line 2: 'hello' is not a valid event",
            "scope two\n7 restart": "line 2: there is no node 7",
            "scope two\n1 sync": "line 2: node 1 is down",
            "scope two\n1 restart\n1 restart": "line 3: node 1 is already running",
            "scope two\n1 restart\n1 receives 2 Order": "line 3: node 2 has sent no such message to node 1",
            "scope two\n1 restart\nviolation of nothing": "recorded with a different outcome",
        }
        for text, expected in cases.items():
            path = Path(self.mktemp())
            path.write_text(text, "utf-8")
            answer = self._call("--replay", str(path))
            self.assertEqual(answer.exit_code, 1, text)
            self.assertIn(expected, answer.output)
