"""The result of one check of ``vbcast doctor``."""

from collections.abc import Iterator

import attrs

from txvbcast.runtime.text import printable

OK, WARNING, PROBLEM = "ok", "warning", "problem"


@attrs.frozen
class Finding:
    """The result of one of the doctor's checks.

    :ivar state: ``ok``, ``warning`` or ``problem``.
    :ivar about: the subject of the check.
    :ivar detail: a description of the result.
    :ivar advice: the suggested fix; empty if the state is ``ok``.
    """

    state: str
    about: str
    detail: str
    advice: str = ""


def lines(finding: Finding) -> Iterator[str]:
    """Format a finding for display: one line, and a second if there is advice."""
    yield printable(f"{finding.state:8} {finding.about}: {finding.detail}")
    if finding.advice:
        yield printable(f"{'':8} -> {finding.advice}")
