"""Find the tests of a tier and group them into jobs."""

import enum
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from unittest import TestSuite

import attrs
from twisted.trial.runner import ErrorHolder, TestLoader

from tests.tiers import is_marked

#: Packages whose default tests are too slow for one process, so that each module is a job.
_SPLIT_PACKAGES: Final = ("tests.cluster",)
#: Packages whose tests only compute, on simulated time. They use the CPU time that tests with real nodes leave idle.
_CPU_BOUND_PACKAGES: Final = ("tests.core.", "tests.kv.", "tests.node.", "tests.sim.")
#: The modules of those packages that run real processes or nodes.
_REAL_TIME_MODULES: Final = ("tests.node.test_hooks.", "tests.node.test_local_callers.", "tests.node.test_progress.")


class Tier(enum.Enum):
    """The tier of a test (``tests/tiers.py``)."""

    DEFAULT = "default"
    EXTENDED = "extended"
    THOROUGH = "thorough"


class Priority(enum.Enum):
    """How a job shares the machine with other jobs."""

    EXCLUSIVE = "exclusive"
    SENSITIVE = "sensitive"
    NORMAL = "normal"
    CPU_BOUND = "cpu-bound"


@attrs.frozen
class Job:
    """Tests that one process runs in order.

    :ivar tests: the IDs of the tests, by the name that loads them.
    :ivar drops_root: whether an ordinary user runs the job.
    """

    name: str
    priority: Priority
    drops_root: bool
    tests: dict[str, list[str]] = attrs.field(factory=dict)

    @property
    def size(self) -> int:
        return sum(map(len, self.tests.values()))


def all_modules(root: Path) -> list[str]:
    """Return the names of all test modules below ``root``."""
    paths = sorted((root / "tests").rglob("test_*.py"))
    return [".".join(path.relative_to(root).with_suffix("").parts) for path in paths]


def load(name: str) -> Iterator[Any]:
    """Yield the tests of a package, module, class or method. A name that cannot be loaded yields a failing test."""
    return _flatten(TestLoader().loadByName(name, recurse=True))


def _flatten(test: Any) -> Iterator[Any]:
    if isinstance(test, TestSuite):
        for each in test:
            yield from _flatten(each)
    else:
        yield test


def plan(names: Sequence[str], tiers: Collection[Tier], drops_root: bool = False) -> list[Job]:
    """Group the named tests of these tiers into jobs: one per package and priority, or per module for slow tests.

    The tests in each process are the same in every run, so the state that they share cannot vary with timing.

    :param drops_root: whether the default tier gets jobs of its own, for an ordinary user.
    """
    jobs: dict[tuple[str, Priority, bool], Job] = {}
    seen: set[str] = set()
    for name in names:
        for test in load(name):
            is_selected = isinstance(test, ErrorHolder) or _tier(test) in tiers
            if not is_selected or test.id() in seen:
                continue
            seen.add(test.id())
            key = _group(test, name), _priority(test), drops_root and _tier(test) is Tier.DEFAULT
            jobs.setdefault(key, Job(*key)).tests.setdefault(name, []).append(test.id())
    return list(jobs.values())


def _group(test: Any, name: str) -> str:
    module = type(test).__module__
    if not module.startswith("tests."):
        return name
    package = module.rpartition(".")[0]
    if _priority(test) in (Priority.EXCLUSIVE, Priority.SENSITIVE):
        return package
    return module if package in _SPLIT_PACKAGES or _tier(test) is not Tier.DEFAULT else package


def _tier(test: Any) -> Tier:
    if is_marked(test, "is_thorough"):
        return Tier.THOROUGH
    return Tier.EXTENDED if is_marked(test, "is_extended") else Tier.DEFAULT


def _priority(test: Any) -> Priority:
    if is_marked(test, "is_exclusive"):
        return Priority.EXCLUSIVE
    if is_marked(test, "is_sensitive"):
        return Priority.SENSITIVE
    is_simulated = test.id().startswith(_CPU_BOUND_PACKAGES) and not test.id().startswith(_REAL_TIME_MODULES)
    if is_marked(test, "is_cpu_bound") or is_simulated:
        return Priority.CPU_BOUND
    return Priority.NORMAL
