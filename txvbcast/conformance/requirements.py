"""Parse the numbered requirements of the protocol specification."""

import functools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import attrs

SPEC_DIR: Final = Path(__file__).with_name("spec")

#: The page of each section, by the prefix of its requirement IDs, in the order of the specification.
SECTIONS: Final = {
    "FRAME": "framing",
    "LINK": "handshake",
    "TLS": "tls",
    "DGRAM": "datagrams",
    "BEAT": "heartbeats",
    "REPL": "replication",
    "VOTE": "voting",
    "ABS": "absences",
    "CATCH": "catch-up",
    "ELECT": "elections",
    "HAND": "handover",
    "SNAP": "snapshots",
    "MEMB": "membership",
    "REVERT": "reverts",
    "CLIENT": "clients",
    "INPUT": "invalid-input",
}

_ID: Final = re.compile(r"^[ \t>*-]*\*\*([A-Z]+-[0-9]+)\*\*", re.MULTILINE)
_REQUIREMENT: Final = re.compile(r"\*\*[A-Z]+-[0-9]+\*\* \((all|full)\) (.+)")
_KEYWORD: Final = re.compile(r"\b(MUST|SHOULD|MAY)\b")
_NOT_OBSERVABLE: Final = re.compile(r"Not observable; covered by `([\w.]+)`\.$")
_CODE_BLOCK: Final = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]*\)")


@attrs.frozen
class Requirement:
    """A numbered requirement of the specification.

    :ivar keyword: ``MUST``, ``SHOULD`` or ``MAY``. A negated keyword counts as the plain one.
    :ivar profile: ``all`` if the requirement applies to both profiles, otherwise ``full``.
    :ivar covered_by: the test that covers a requirement which is not observable from outside; otherwise empty.
    """

    id: str
    keyword: str
    profile: str
    text: str
    covered_by: str = ""

    @property
    def section(self) -> str:
        """The prefix of the requirement's ID."""
        return self.id.partition("-")[0]


def parse_page(markdown: str) -> Iterator[Requirement]:
    """Yield the requirements on one page.

    :raises ValueError: if a line begins with a requirement ID, but its paragraph is not a valid requirement.
    """
    for paragraph in re.split(r"\n\s*\n", _CODE_BLOCK.sub("", markdown)):
        ids = _ID.findall(paragraph)
        if len(ids) > 1:
            raise ValueError(f"{ids[0]} and {ids[1]} must be separate paragraphs")
        if ids:
            yield _parse_requirement(ids[0], " ".join(paragraph.split()))


def _parse_requirement(name: str, paragraph: str) -> Requirement:
    found = _REQUIREMENT.fullmatch(paragraph)
    if found is None:
        raise ValueError(f"{name} must begin a paragraph, and be followed by (all) or (full)")
    profile, text = found.groups()
    keyword = _KEYWORD.search(text)
    if keyword is None:
        raise ValueError(f"{name} must contain MUST, SHOULD or MAY")
    mark = _NOT_OBSERVABLE.search(text)
    if mark is None and "Not observable" in text:
        raise ValueError(f"{name} must end with: Not observable; covered by `tests.MODULE.CLASS.METHOD`.")
    return Requirement(name, keyword[1], profile, _LINK.sub(r"\1", text), mark[1] if mark else "")


@functools.cache
def load_requirements(directory: Path = SPEC_DIR) -> Mapping[str, Requirement]:
    """Return all requirements of the specification in ``directory``, by ID.

    :raises ValueError: if a requirement is malformed, is on the wrong page, or repeats an ID.
    """
    requirements: dict[str, Requirement] = {}
    for section, page in SECTIONS.items():
        for requirement in parse_page((directory / f"{page}.md").read_text(encoding="utf-8")):
            if requirement.section != section:
                raise ValueError(f"{requirement.id} is in {page}.md, whose IDs must begin with {section}")
            if requirement.id in requirements:
                raise ValueError(f"{requirement.id} is defined twice in {page}.md")
            requirements[requirement.id] = requirement
    return requirements
