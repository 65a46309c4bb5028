"""The result of one conformance case."""

import enum
import textwrap
import traceback
from pathlib import Path

import msgspec

from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.requirements import load_requirements
from txvbcast.conformance.transcript import printable


class Outcome(enum.Enum):
    """Whether a case passed, failed or was skipped."""

    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


class Evidence(msgspec.Struct, frozen=True):
    """Why a case failed or was skipped. All text is printable.

    :ivar location: the statement of the case that failed.
    :ivar exchange: the decoded exchange up to the failure.
    :ivar output: the end of the node's standard output and standard error.
    """

    reason: str = ""
    location: str = ""
    exchange: tuple[str, ...] = ()
    output: str = ""

    @classmethod
    def collect(cls, error: Exception, cluster: Cluster | None) -> Evidence:
        """Gather the evidence for a failure. An error other than a failed assertion is shown with its traceback."""
        reason = str(error) if isinstance(error, AssertionError) else "".join(traceback.format_exception(error))
        frames = [each for each in traceback.extract_tb(error.__traceback__) if each.name.startswith("test_")]
        location = "".join(f"{Path(each.filename).name}:{each.lineno}: {each.line}" for each in frames[:1])
        if cluster is None:
            return cls(printable(reason), location)
        return cls(printable(reason), location, tuple(cluster.loop.transcript.lines()), cluster.node.output)

    def explain(self, requirement_ids: tuple[str, ...]) -> str:
        """Return the text of a failure: the reason, the requirements, the exchange and the node's output."""
        requirements = (load_requirements()[name] for name in requirement_ids)
        parts = {
            "At": self.location,
            "Requirements": "\n".join(textwrap.fill(f"{each.id}: {each.text}", 110) for each in requirements),
            "Exchange (without repeated heartbeats)": "\n".join(self.exchange),
            "Output of the node": self.output.rstrip(),
        }
        shown = (f"{title}:\n{textwrap.indent(text, '  ')}" for title, text in parts.items() if text)
        return "\n\n".join([self.reason.rstrip(), *shown])


class Result(msgspec.Struct, frozen=True):
    """The outcome of one case.

    :ivar case: the case's name, such as ``test_tls.UpgradeTests.test_dialling_node_starts_tls``.
    :ivar section: the prefix of the section that the case belongs to.
    :ivar requirements: the IDs of the requirements that the case checks.
    """

    case: str
    section: str
    requirements: tuple[str, ...]
    outcome: Outcome
    duration_s: float = 0.0
    evidence: Evidence = Evidence()
