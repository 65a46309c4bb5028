"""Format the results of a run as text, JSON and JUnit XML.

A failure shows what was expected, the statement of the case, the text of its requirements, the last 300 lines of the
decoded exchange, and the last 16 KiB of the node's output. Control characters are escaped.
"""

import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any
from xml.etree import ElementTree

import msgspec

from txvbcast.conformance.requirements import SECTIONS, load_requirements
from txvbcast.conformance.results import Outcome, Result
from txvbcast.conformance.runner import STARTUP, Run
from txvbcast.conformance.transcript import printable


def progress_line(result: Result, done: int, total: int) -> str:
    """Return the line that reports the end of one case."""
    outcome = "FAILED" if result.outcome is Outcome.FAILED else result.outcome.value
    return f"[{done:{len(str(total))}}/{total}] {outcome:7} {result.case} ({', '.join(result.requirements)})"


def to_text(run: Run) -> str:
    """Return the failures, the skipped cases, a table by section and a summary."""
    name = printable(run.target.name)
    if run.results and run.results[0].case == STARTUP:
        return f"FAILED: cannot test {name}: {run.results[0].evidence.explain(())}"
    parts = [
        f"FAILED {result.case}\n{textwrap.indent(result.evidence.explain(result.requirements), '  ')}"
        for result in run.having(Outcome.FAILED)
    ]
    if skipped := run.having(Outcome.SKIPPED):
        parts.append("\n".join(["Skipped:", *(f"  {each.case}: {each.evidence.reason}" for each in skipped)]))
    totals = ", ".join(f"{count} {outcome}" for outcome, count in _counts(run.results).items())
    summary = f"{name} (profile {run.target.profile}, feature level {run.level}): {totals}"
    return "\n\n".join([*parts, "\n".join(_table(run)), f"{summary} in {run.duration_s:.0f} s"])


def _table(run: Run) -> Iterator[str]:
    row = "{:<8}{:<15}{:>7}{:>8}{:>9}".format
    yield row("section", "page", *(outcome.value for outcome in Outcome))
    for section, results in _by_section(run).items():
        yield row(section, SECTIONS[section], *_counts(results).values())


def _by_section(run: Run) -> dict[str, list[Result]]:
    sections: dict[str, list[Result]] = {}
    for result in run.results:
        sections.setdefault(result.section, []).append(result)
    return sections


def _counts(results: Iterable[Result]) -> dict[str, int]:
    counts = Counter(result.outcome for result in results)
    return {outcome.value: counts[outcome] for outcome in Outcome}


def to_json(run: Run) -> dict[str, Any]:
    """Return the run as a JSON object."""
    requirements = load_requirements()
    return {
        "command": printable(run.target.name),
        "profile": run.target.profile,
        "level": run.level,
        "duration_s": round(run.duration_s, 3),
        **_counts(run.results),
        "sections": {section: _counts(results) for section, results in _by_section(run).items()},
        "cases": msgspec.to_builtins(run.results),
        "requirements": {name: requirements[name].text for result in run.results for name in result.requirements},
    }


def to_junit(run: Run) -> bytes:
    """Return the run as JUnit XML, with one test suite per section."""
    root = ElementTree.Element("testsuites", _junit_totals(run.results), name=printable(run.target.name))
    for section, results in _by_section(run).items():
        suite = ElementTree.SubElement(root, "testsuite", _junit_totals(results), name=section)
        for result in results:
            group, _, name = result.case.rpartition(".")
            attributes = {"classname": group or section, "name": name, "time": f"{result.duration_s:.3f}"}
            case = ElementTree.SubElement(suite, "testcase", attributes)
            if result.outcome is Outcome.FAILED:
                failure = ElementTree.SubElement(case, "failure", message=result.evidence.reason)
                failure.text = result.evidence.explain(result.requirements)
            elif result.outcome is Outcome.SKIPPED:
                ElementTree.SubElement(case, "skipped", message=result.evidence.reason)
    ElementTree.indent(root)
    document: bytes = ElementTree.tostring(root, encoding="utf-8", xml_declaration=True)
    return document + b"\n"


def _junit_totals(results: Iterable[Result]) -> dict[str, str]:
    counts = _counts(results)
    return {"tests": str(sum(counts.values())), "failures": str(counts["failed"]), "skipped": str(counts["skipped"])}
