"""MkDocs hooks that make the navigation from the manual's index, so that the pages are listed only once."""

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

INDEX = "docs/README.md"
CHANGELOG = "CHANGELOG.md"
#: The weight in the search of the internals and the changelog. A matching page for users usually comes first.
LOW_BOOST = 0.1


def on_config(config: MkDocsConfig) -> None:
    """Give the pages for users and the internals a tab each, and each heading of the index a section."""
    for_users, internals = _index(config)
    config.nav = [
        {
            "User manual": [
                {"Overview": "README.md"},
                "docs/getting-started.md",
                "docs/guarantees.md",
                *_sections(for_users, "##"),
                {"Python API reference": "api/index.html"},
                CHANGELOG,
                {"All pages": INDEX},
            ]
        },
        {"Internals": _sections(internals, "###")},
    ]


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Rank the internals and the changelog below the pages for users in the search."""
    if page.file.src_uri in (CHANGELOG, *_pages(_index(config)[1])):
        page.meta["search"] = {"boost": LOW_BOOST}
    return markdown


def _index(config: MkDocsConfig) -> tuple[str, str]:
    for_users, internals = Path(config.docs_dir, INDEX).read_text(encoding="utf-8").split("\n## Internals\n")
    return for_users, internals


def _sections(text: str, marker: str) -> list[dict[str, list[str]]]:
    _introduction, *sections = text.split(f"\n{marker} ")
    return [{section.partition("\n")[0]: _pages(section)} for section in sections]


def _pages(section: str) -> list[str]:
    return [posixpath.normpath(f"docs/{target}") for target in re.findall(r"\]\(([^)]+\.md)\)", section)]
