"""Find the conformance cases, and select some of them."""

import functools
import importlib
import importlib.util
from collections.abc import Iterator, Sequence

import attrs

from txvbcast.conformance.case import ConformanceCase
from txvbcast.conformance.requirements import SECTIONS, load_requirements
from txvbcast.conformance.results import Evidence, Outcome, Result


@attrs.frozen
class Case:
    """One test method of the suite.

    :ivar name: the module, class and method, as trial names them after ``txvbcast.conformance.``.
    :ivar section: the prefix of the section whose module defines the case.
    :ivar requirements: the IDs of the requirements that the case checks.
    """

    name: str
    section: str
    requirements: tuple[str, ...]
    test_class: type[ConformanceCase]

    def instantiate(self) -> ConformanceCase:
        """Return a test that runs this case."""
        return self.test_class(self.name.rpartition(".")[2])

    def result(self, outcome: Outcome, evidence: Evidence, duration_s: float = 0.0) -> Result:
        """Return a result of this case."""
        return Result(self.name, self.section, self.requirements, outcome, round(duration_s, 3), evidence)


def module_of(section: str) -> str:
    """Return the name of the module that has the cases of a section, without its package."""
    return "test_" + SECTIONS[section].replace("-", "_")


@functools.cache
def all_cases() -> tuple[Case, ...]:
    """Return all cases, in the order of the sections and then of their definitions."""
    return tuple(case for section in SECTIONS for case in _cases_of(section))


def _cases_of(section: str) -> Iterator[Case]:
    path = f"{__package__}.{module_of(section)}"
    if importlib.util.find_spec(path) is None:
        return
    for value in vars(importlib.import_module(path)).values():
        if isinstance(value, type) and issubclass(value, ConformanceCase) and value.__module__ == path:
            for name, method in vars(value).items():
                if name.startswith("test"):
                    requirements = getattr(method, "requirement_ids", ())
                    yield Case(f"{module_of(section)}.{value.__name__}.{name}", section, requirements, value)


def select(selectors: Sequence[str]) -> list[Case]:
    """Return the cases that match any selector, or all cases if there is none.

    A selector is a section's prefix or page, a requirement ID, or consecutive components of a case's name.

    :raises ValueError: if a selector matches no case.
    """
    for selector in selectors:
        if not any(_matches(case, selector) for case in all_cases()):
            raise ValueError(_why_unmatched(selector))
    return [case for case in all_cases() if not selectors or any(_matches(case, each) for each in selectors)]


def _matches(case: Case, selector: str) -> bool:
    labels = (case.section, SECTIONS[case.section].upper(), *case.requirements)
    return selector.upper() in labels or f".{selector}." in f".{case.name}."


def _why_unmatched(selector: str) -> str:
    requirement = load_requirements().get(selector.upper())
    if requirement is None:
        return f"no section, requirement or case is named {selector!r}; the sections are {', '.join(SECTIONS)}"
    because = ", because it is not observable from outside" if requirement.covered_by else ""
    return f"no case checks {requirement.id}{because}"
