"""Give tests the programs that ``scripts/get-tools`` downloads."""

import os

from twisted.trial import unittest

from txvbcast.bench import tools


def tool(name: str) -> str:
    """Return the path of a downloaded program. ``PATH`` is not searched, because it may have another version.

    :raises SkipTest: if the program is missing.
    """
    path = tools.find(name)
    if path is None:
        raise unittest.SkipTest(f"{name} is not in {tools.directory()}; run scripts/get-tools")
    return path


def path_with(*names: str) -> str:
    """Return a value for ``PATH`` under which a shell finds these downloaded programs, or skip as :func:`tool` does."""
    for name in names:
        tool(name)
    return f"{tools.directory()}{os.pathsep}{os.environ['PATH']}"
