"""Helpers that read the Markdown pages of the manual."""

import re

from tests import ROOT

DOCS = ROOT / "docs"
EXAMPLES = ROOT / "examples"
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md")), *sorted(EXAMPLES.rglob("*.md"))]


def blocks(page: str, language: str = "") -> list[str]:
    """Return the contents of the fenced code blocks that are marked with ``language``."""
    found = re.findall(r"^```(\w*)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    return [text for marked, text in found if marked == language]


def first_example(page: str) -> dict[str, object]:
    """Run the first Python example of a page, and return the names that it defines."""
    namespace: dict[str, object] = {"__name__": "example"}
    exec(blocks((DOCS / page).read_text(), "python")[0], namespace)
    return namespace


def embedding_examples() -> list[str]:
    """Return the examples of an embedded node: the script, the ``.tac`` file and the asyncio program."""
    pages = DOCS / "development/embedding.md", DOCS / "reference/embedding.md"
    return [block for page in pages for block in blocks(page.read_text(), "python")]


def with_more_asyncio_work(example: str) -> str:
    """Return an asyncio example whose ``main`` is part of an application that keeps using the loop afterwards."""
    definitions, _ = example.split("asyncio.run(main(*sys.argv[1:]))")
    application = "async def application():\n    await main(*sys.argv[1:])\n    await asyncio.to_thread(int)\n"
    return f"{definitions}{application}asyncio.run(application())\n"


def prose(page: str) -> str:
    """Return the page without its fenced code blocks."""
    return re.sub(r"^```.*?^```$", "", page, flags=re.DOTALL | re.MULTILINE)


def code(page: str) -> list[str]:
    """Return the inline code spans outside fenced code blocks."""
    return re.findall(r"`([^`]+)`", prose(page).replace("\n", " "))


def rows(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the first table after ``heading``, row by row, without the header row."""
    _, _, rest = page.partition(f"{heading}\n")
    (lines,) = re.findall(r"\A(?:[^|\n][^\n]*\n|\n)*((?:\|[^\n]*\n)+)", rest)
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines.splitlines()[2:]]


def anchors(page: str) -> set[str]:
    """Return the link anchors of the page's headings."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
