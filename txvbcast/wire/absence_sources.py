"""The ``source`` of an absence, as in ``node 2: backup [eve]``. Only this module looks inside that text.

The log records only this string, so it also names the proxy and the owner. Stored logs hold it, so its form is fixed.
:mod:`txvbcast.watcher.sources` writes those of the watchers.
"""

import re
from typing import Final, NamedTuple

#: Selects the planned changes of all sources. The HTTP API accepts no such source.
ANY_SOURCE: Final = ""

_PROXY_PREFIX: Final = re.compile(r"\Anode \d+: ")
_WATCHER: Final = re.compile(r"(libvirt|proxmox|vcenter|kubevirt)-watcher (?P<revert>\S+ revert\Z)?")


class Origin(NamedTuple):
    """The fields that a source encodes. A caller can imitate any of them, so prefer a field of the message.

    :ivar has_proxy: whether the source names the node that has announced the absence for another member.
    :ivar requested: the source without that node, as in ``backup [eve]``.
    :ivar given: the source that the caller gave, as in ``backup``.
    :ivar owner: the user in brackets, or an empty string.
    :ivar is_watcher: whether a watcher has announced the absence.
    :ivar is_revert: whether that watcher has seen the guest return to a VM snapshot.
    """

    has_proxy: bool
    requested: str
    given: str
    owner: str
    is_watcher: bool
    is_revert: bool


def parse_source(source: str) -> Origin:
    """Return the fields of a source. Every string is valid."""
    requested = _PROXY_PREFIX.sub("", source)
    given = requested.partition(" [")[0]
    watcher = _WATCHER.match(given)
    return Origin(
        has_proxy=requested != source,
        requested=requested,
        given=given,
        owner=source.partition("[")[2][:-1] if source.endswith("]") else "",
        is_watcher=watcher is not None,
        is_revert=watcher is not None and watcher["revert"] is not None,
    )


def proxy_source(proxy: int, source: str) -> str:
    """Return the ``source`` of a proxy announcement, which identifies it in messages and in the log."""
    return f"node {proxy}: {source}"


def owned_source(source: str, owner: str) -> str:
    """Return the ``source`` that names the owner of an absence. ``source`` must contain no bracket."""
    return f"{source} [{owner}]"
