"""The source trees of earlier releases, taken from the Git history."""

from __future__ import annotations

import functools
from pathlib import Path

from tests.cluster.test_upgrade import unpack_earlier

VERSION_0_1 = "af7ca40"
VERSION_0_2 = "c62ac7f"
VERSION_0_3 = "fa85c8e"
VERSION_0_4 = "0e9a45a"
VERSION_0_5 = "7ed7ac2"
VERSION_0_6 = "b08e205a"
VERSION_0_7 = "15053c41"
VERSION_0_8 = "92cae276"
RELEASES = (VERSION_0_1, VERSION_0_2, VERSION_0_3, VERSION_0_4, VERSION_0_5, VERSION_0_6, VERSION_0_7, VERSION_0_8)
#: The feature level of the last release.
RELEASED_LEVEL = 16


@functools.cache
def tree_of(commit):
    """Return a directory with the package and the examples of ``commit``, which all tests of this process share."""
    directory = Path(f"release-{commit}").absolute()  # in trial's temporary directory
    unpack_earlier(directory, commit, "examples")
    return directory
