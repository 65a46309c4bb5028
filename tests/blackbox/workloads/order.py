"""The check that several observers have seen the same things, once each and in the same order."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from tests.simulation.checks.history_check import check_prefixes


def check_order(
    seen: Mapping[str, Sequence[str]], committed: Collection[str], aborted: Collection[str] = ()
) -> Iterator[str]:
    """Yield the violations in the names that each observer has ``seen``. Names with an unknown outcome are optional."""
    yield from check_prefixes(seen)
    expected = set(committed).union(*seen.values()).difference(aborted)
    for observer, names in seen.items():
        counts = Counter(names)
        if repeated := [name for name, count in counts.items() if count > 1]:
            yield f"{observer} has {repeated[0]} {counts[repeated[0]]} times"
        if lost := expected - counts.keys():
            yield f"{observer} lacks {sorted(lost)[:3]}"
        if wrong := counts.keys() & aborted:
            yield f"{observer} has the aborted {sorted(wrong)[:3]}"
