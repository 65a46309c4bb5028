"""Record in ``mutant_seeds.txt`` a seed of each mutant's fault profile that finds it. CI repeats the main ones.

A change to the core gives every seed another trace. This command keeps the seeds that still find their mutants, and
searches only for the others. It saves its progress, so it can be repeated.
"""

import argparse
import sys
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

import attrs

from tests.sim import mutants
from tests.sim.copy_mutants import COPY_PROFILES
from tests.sim.difference_mutants import DIFFERENCE_PROFILES
from tests.sim.gap_mutants import GAP_PROFILES
from tests.sim.group_mutants import GROUP_PROFILES
from tests.sim.instance_mutants import INSTANCE_PROFILES
from tests.sim.lease_mutants import LEASE_PROFILES
from tests.sim.mutants import MUTANTS, SUBTLE
from tests.sim.query_mutants import QUERY_PROFILES
from tests.sim.request_id_mutants import REQUEST_ID_PROFILES
from tests.sim.revert_mutants import REVERT_PROFILES
from tests.sim.write_mutants import WRITE_PROFILES
from tests.simulation import campaign
from txvbcast.sim.base.violations import Violation

COMMAND = "python -m tests.sim.mutant_seeds"
FILE = Path(__file__).with_suffix(".txt")
HEADER = f"# Each line has a mutant, and a seed of its fault profile that finds it. To update this file: {COMMAND}\n"
PROFILES = {**mutants.PROFILES, **COPY_PROFILES, **DIFFERENCE_PROFILES, **GROUP_PROFILES, **REVERT_PROFILES}
PROFILES |= GAP_PROFILES | INSTANCE_PROFILES | LEASE_PROFILES | QUERY_PROFILES | REQUEST_ID_PROFILES | WRITE_PROFILES
#: Each mutant must be found within this many seeds of its fault profile.
SEEDS_TO_FIND = 150
#: The mutants that CI must find: the scored ones, and cheap ones for each other subject of the checks.
MAIN = (
    *SUBTLE,
    # the log, elections and disks
    "one_is_enough",
    "entry_skipped",
    "acknowledged_before_sync",
    "candidate_keeps_own_log",
    "flight_ordered_twice",
    "aborted_after_decide",
    "third_phase_left_out",
    "second_standing_before_first_commits",
    "announcement_does_not_extend_timeout",
    "ended_absence_has_no_grace",
    "grace_lasts_until_the_deadline",
    "end_is_not_repeated_to_a_failed_member",
    "any_disk_counts",
    "chain_not_compared_in_hello",
    "acknowledgements_not_remembered",
    "failure_after_pause_is_definite",
    "log_not_retained_for_the_absent",
    "log_is_never_compacted",
    "proposed_below_the_minimum_level",
    "forwarded_below_the_minimum_level",
    *(name for name, each in MUTANTS.items() if each.profile in GAP_PROFILES),
    # lasting faults
    "platform_takes_votes",
    "absence_in_a_pair_takes_the_vote",
    "any_round_keeps_pace",
    "newer_snapshot_restarts_transfer",
    "handover_is_delayed",
    *(name for name, each in MUTANTS.items() if each.profile in REVERT_PROFILES),
    # bookings
    "instance_votes_before_it_has_caught_up",
    "attempt_is_aborted_like_a_request",
    "coordinators_choose_their_own_voters",
    "large_session_evicts_the_others",
    "settling_is_a_lookup",
    *(name for name, each in MUTANTS.items() if each.profile in REQUEST_ID_PROFILES),
    *(name for name, each in MUTANTS.items() if each.profile in INSTANCE_PROFILES),
    *(name for name, each in MUTANTS.items() if each.profile in GROUP_PROFILES),
    *(name for name, each in MUTANTS.items() if each.profile in WRITE_PROFILES),
    # the apply stage
    "dispatched_counts_as_applied",
    "database_is_not_restored",
    "normal_before_database_has_applied",
    "reachable_voter_confirms",
    *(name for name, each in MUTANTS.items() if each.profile in LEASE_PROFILES),
    *(name for name, each in MUTANTS.items() if each.profile in QUERY_PROFILES),
    # copies of databases
    *(name for name, each in MUTANTS.items() if each.profile in COPY_PROFILES),
    *(name for name, each in MUTANTS.items() if each.profile in DIFFERENCE_PROFILES),
    # the choice of the master, and the key-value store
    *(name for name, each in MUTANTS.items() if 49 in each.trips and name not in SUBTLE),
    *(
        name
        for name, each in MUTANTS.items()
        if each.profile in ("key-value clients", "short key history", "aimed faults")
    ),
)


@attrs.frozen
class Find:
    """The result of searching for one mutant.

    :ivar seed: the seed that found the mutant, or None if none did.
    :ivar invariant: the violated invariant, or 0 if a node's core raised an exception.
    :ivar text: the violation or, if no seed found the mutant, the last one of another invariant.
    """

    name: str
    seed: int | None = None
    invariant: int = 0
    text: str = ""
    cpu_s: float = 0.0


def load(path: Path = FILE) -> dict[str, int]:
    """Return the recorded seeds by mutant."""
    seeds = {}
    for number, line in enumerate(path.read_text().splitlines(), 1):
        match line.partition("#")[0].split():
            case [name, seed] if seed.isdecimal():
                seeds[name] = int(seed)
            case [_, *_]:
                raise ValueError(f"{path}, line {number}: expected a mutant and a seed; delete it, and run: {COMMAND}")
    return seeds


def save(seeds: Mapping[str, int], path: Path = FILE) -> None:
    path.write_text(HEADER + "".join(f"{name} {seeds[name]}\n" for name in sorted(seeds.keys() & MUTANTS.keys())))


def search(name: str, seeds: Iterable[int]) -> Find:
    """Run seeds with the named mutant until one violates an invariant that the mutant lists."""
    mutant, text = MUTANTS[name], ""
    for seed in seeds:
        with mutant.patch():
            result = campaign.run_seed(seed, options=PROFILES[mutant.profile])
        text, invariant = result.violation or text, Violation(result.violation).invariant
        if result.violation and invariant in mutant.trips:
            return Find(name, seed, invariant, text, result.cpu_s)
    return Find(name, text=text)


def hunt(name: str) -> Find:
    """Search for a mutant, beginning with its recorded seed."""
    recorded = load().get(name, 0)
    return search(name, dict.fromkeys((recorded, *range(SEEDS_TO_FIND))))


def replay(name: str) -> Find:
    """Run only a mutant's recorded seed."""
    return search(name, [load().get(name, 0)])


@cache
def baseline_violation(profile: str, seed: int) -> str:
    """Run a seed without any mutant. Return its violation, or an empty string."""
    return campaign.run_seed(seed, options=PROFILES[profile]).violation


def problems(finds: Iterable[Find]) -> str:
    """Describe the mutants that their recorded seeds have missed. The text is empty if there are none."""
    missed = "".join(f"  {find.name}: {find.text[:200] or 'no violation'}\n" for find in finds if find.seed is None)
    return missed and (
        f"The seeds in tests/sim/{FILE.name} do not find these mutants:\n{missed}"
        f"To search for new seeds, run this command, and commit the file: {COMMAND}\n"
        "If it finds none, a check or a fault profile has lost its effect."
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("names", nargs="*", metavar="MUTANT", help="the mutants to record (default: the main ones)")
    parser.add_argument("--all", action="store_true", help="record every mutant that has a fault profile")
    arguments = parser.parse_args()
    known = [name for name, mutant in MUTANTS.items() if mutant.profile]
    if unknown := set(arguments.names).difference(known):
        parser.error(f"there is no mutant {min(unknown)} with a fault profile")
    try:
        seeds = load()
    except ValueError as error:
        parser.error(str(error))
    campaign.prepare_process()
    status = 0
    for find in map(hunt, known if arguments.all else arguments.names or MAIN):
        if find.seed is None:
            problem = f"not found in {SEEDS_TO_FIND} seeds. {find.text[:200]}"
        else:
            violation = baseline_violation(MUTANTS[find.name].profile, find.seed)
            problem = violation and f"seed {find.seed} also fails without the mutant: {violation}"
        if not problem:
            seeds[find.name] = find.seed
            save(seeds)
        status |= bool(problem)
        found = f"seed {find.seed} violates invariant {find.invariant} in {find.cpu_s:.1f} s"
        print(f"{find.name}: {problem or found}", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
