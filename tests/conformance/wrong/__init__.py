"""Deliberately wrong nodes, each of which must fail one conformance case.

The module for a section is named after its page, such as ``replication`` or ``catch_up``, and defines ``WRONG``, a
sequence of :class:`WrongNode`.
"""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs

from txvbcast.conformance.requirements import SECTIONS
from txvbcast.conformance.target import PLACEHOLDER

_LAUNCHER = Path(__file__).parent.with_name("patched_node.py")


@attrs.frozen
class WrongNode:
    """The real node with one textual patch.

    :ivar name: an identifier that says what the node does wrong.
    :ivar case: the method name of the case that must fail.
    :ivar module: the module to patch, such as ``txvbcast.core.replication.follower``.
    :ivar old: the text to replace, which must occur exactly once in the module.
    """

    name: str
    case: str
    module: str
    old: str
    new: str

    @property
    def command(self) -> tuple[str, ...]:
        """The arguments for ``--command``."""
        twistd = ("--nodaemon", "--pidfile=", "vbcast", "--config", PLACEHOLDER)
        return (sys.executable, "-P", str(_LAUNCHER), self.module, self.old, self.new, *twistd)


def wrong_nodes(section: str) -> Sequence[WrongNode]:
    """Return the wrong nodes of the section with this prefix."""
    name = f"{__name__}.{SECTIONS[section].replace('-', '_')}"
    return importlib.import_module(name).WRONG if importlib.util.find_spec(name) else ()
