"""The ``source`` of an absence, as in ``node 2: backup [eve]``.

The log records only this string, so it also names the proxy and the owner. Stored logs hold it, so its form is fixed.
"""

import re
from typing import Final

#: Selects the planned changes of all sources. The HTTP API accepts no such source.
ANY_SOURCE: Final = ""

_PROXY_PREFIX: Final = re.compile(r"\Anode \d+: ")
_REVERT: Final = re.compile(r"\w+-watcher \S+ revert( \[.*\])?")


def proxy_source(proxy: int, source: str) -> str:
    """Return the ``source`` of a proxy announcement, which identifies it in messages and in the log."""
    return f"node {proxy}: {source}"


def names_proxy(source: str) -> bool:
    """Return whether ``source`` has the form that :func:`proxy_source` returns."""
    return _PROXY_PREFIX.match(source) is not None


def names_revert(source: str) -> bool:
    """Return whether ``source`` is the one under which a watcher announces the revert of a guest."""
    return _REVERT.fullmatch(source) is not None


def is_from(announced: str, source: str) -> bool:
    """Return whether the source of a proxy announcement is ``source``, with or without the proxy's name."""
    return source in (announced, _PROXY_PREFIX.sub("", announced))


def owned_source(source: str, owner: str) -> str:
    """Return the ``source`` that names the owner of an absence. ``source`` must contain no bracket."""
    return f"{source} [{owner}]"


def owner_in(source: str) -> str:
    """Return the owner of a proxy announcement that has no ``owner``, or an empty string."""
    return source.partition("[")[2][:-1] if source.endswith("]") else ""
