"""Choose the tests for a mutant: those that run its statement, closest and quickest first."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.mutation.lines import PACKAGES

#: Stands for the tests of a statement that runs when its module is imported, such as a constant's definition.
AT_IMPORT: Final = -1
#: The simulator's tests that import one of these run random seeds or searches. The others are scripted.
_SEARCH: Final = re.compile(r"\.(swarm|campaign|explore|mutants|reaching)\b")


@dataclass(frozen=True)
class Survey:
    """What the tests of one module ran in unmutated code.

    :ivar seconds: the duration of each test that passed, by ID.
    :ivar reached: by path and line, the tests that ran a statement: :data:`AT_IMPORT`, or one bit for each item of
        ``seconds``.
    """

    module: str
    imports: list[str]
    seconds: dict[str, float]
    reached: dict[str, dict[str, int]]


def imports_of(source: str) -> list[str]:
    """Return the dotted names that a module imports. ``from a import b`` gives both ``a`` and ``a.b``."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return sorted(names)


def candidate_modules(root: Path) -> dict[str, str]:
    """Return the source of the mutated packages' test modules and of the simulator's scripted ones, by name."""
    found = {}
    for folder in (*PACKAGES, "sim"):
        for file in sorted((root / "tests" / folder).rglob("test_*.py")):
            source = file.read_text()
            if folder != "sim" or not any(map(_SEARCH.search, imports_of(source))):
                found[".".join(file.relative_to(root).with_suffix("").parts)] = source
    return found


def distance(path: str, survey: Survey) -> int:
    """Return 0 for tests that are named after a module, 1 if they import it, 2 for its package's, and otherwise 3."""
    parts = Path(path).with_suffix("").parts
    is_same_package = survey.module.split(".")[1] == parts[1]
    if is_same_package and survey.module.rpartition(".test_")[2] in parts[2:]:
        return 0
    if ".".join(parts) in survey.imports:
        return 1
    return 2 if is_same_package else 3


def nearest_tests(path: str, line: int, surveys: Iterable[Survey]) -> dict[str, float]:
    """Return the durations of the tests that run the statement at ``line``, by ID, in the order in which to run them.

    A statement that runs at import gets the tests that run any function of its module, are named after the module, or
    import it. If there are none, it gets all tests.
    """
    ranked, others = [], []
    for survey in surveys:
        reached, away = survey.reached.get(path, {}), distance(path, survey)
        mask = reached.get(str(line), 0)
        is_at_import = mask == AT_IMPORT
        if is_at_import and away > 1:
            mask = 0
            for tests in set(reached.values()) - {AT_IMPORT}:
                mask |= tests
        for index, (test, seconds) in enumerate(survey.seconds.items()):
            if mask >> index & 1:
                ranked.append((away, seconds, test))
            elif is_at_import:
                others.append((away, seconds, test))
    return {test: seconds for _, seconds, test in sorted(ranked or others)}
