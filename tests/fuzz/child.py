"""One fuzzer run, in a separate process because the fuzzer exits it: ``python -m tests.fuzz.child``.

The arguments are the target, the name of a mutant (or an empty string), and libFuzzer's options.
"""

import sys
from collections.abc import Callable, Hashable

import atheris
from twisted.logger import globalLogBeginner

from tests import fuzz

#: The packages whose branches and comparisons guide the fuzzer. YAML's inner loops are excluded, because instrumenting
#: them is so slow that fewer bugs would be found.
INSTRUMENTED = ("txvbcast", "yaml")
NOT_INSTRUMENTED = ("yaml.reader", "yaml.scanner", "yaml.constructor")


#: Maximum number of distinct input kinds. Each needs a coverage counter.
KINDS_MAX = 20_000


class Kinds:
    """A map from input kinds to instrumented functions, so that a new kind appears to the fuzzer as new coverage."""

    def __init__(self) -> None:
        self._branches: dict[Hashable, Callable[[], None]] = {}

    def reached(self, kind: Hashable) -> None:
        """Call the instrumented function for ``kind``."""
        branch = self._branches.get(kind)
        if branch is None:
            if len(self._branches) == KINDS_MAX:
                return
            branch = self._branches[kind] = atheris.instrument_func(lambda: None)
        branch()


def main() -> None:
    """Fuzz until a limit is reached or a check fails, then exit the process."""
    _, name, mutant, *options = sys.argv
    fuzz.reached = Kinds().reached
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)
    with atheris.instrument_imports(include=INSTRUMENTED, exclude=NOT_INSTRUMENTED):
        module = fuzz.target(name)
    if mutant:
        from tests.fuzz.mutants import MUTANTS

        MUTANTS[mutant].install()

    def mutate(data: bytes, bytes_max: int, seed: int) -> bytes:
        other: bytes = module.mutate(data, bytes_max, seed, atheris.Mutate)
        return other

    atheris.Setup([name, *options], module.check, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
