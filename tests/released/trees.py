"""The source trees of earlier releases, taken from the Git history."""

from __future__ import annotations

import compileall
import fcntl
import functools
import io
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT

# The repository has no tags, so each release is named by its commit. A shallow clone lacks them, and skips their tests.
VERSION_0_1 = "af7ca40"
VERSION_0_2 = "c62ac7f"
VERSION_0_3 = "fa85c8e"
VERSION_0_4 = "0e9a45a"
VERSION_0_5 = "7ed7ac2"
VERSION_0_6 = "b08e205a"
VERSION_0_7 = "15053c41"
VERSION_0_8 = "92cae276"
VERSION_0_9 = "dad5d24e"
VERSION_0_10 = "62979ec3"
VERSION_0_11 = "edfedf1f"
RELEASES = (
    VERSION_0_1,
    VERSION_0_2,
    VERSION_0_3,
    VERSION_0_4,
    VERSION_0_5,
    VERSION_0_6,
    VERSION_0_7,
    VERSION_0_8,
    VERSION_0_9,
    VERSION_0_10,
    VERSION_0_11,
)
#: The feature level of the last release.
RELEASED_LEVEL = 16

#: The last commit that supports only feature level 1.
WITH_LEVEL_1 = "639538e"
#: A commit with feature level 4, at which members can change but users cannot.
WITH_MEMBERS = "0688527"
#: The packages of an earlier version that neither its nodes nor its commands import. They are a quarter of its code.
_UNUSED = re.compile(r"/tree/txvbcast/(sim|bench|conformance|testing)/")


def unpack_earlier(directory: Path, commit: str = WITH_LEVEL_1, *more: str) -> None:
    """Put the compiled modules of an earlier version, and ``more`` paths, from the Git history into ``directory``."""
    shutil.copytree(_compiled(commit), directory, dirs_exist_ok=True)
    if more:
        extract(directory, commit, *more)


def _compiled(commit: str) -> Path:
    """Return a cached tree with the modules of ``commit``, which every node would otherwise compile at its start."""
    tree = ROOT / "__pycache__" / f"{commit}.{sys.implementation.cache_tag}"
    tree.parent.mkdir(exist_ok=True)
    with open(f"{tree}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several jobs need the same version at once
        if not tree.exists():
            with tempfile.TemporaryDirectory(dir=tree.parent) as scratch:
                new = Path(scratch, "tree")
                extract(new, commit, "txvbcast", "twisted")
                compileall.compile_dir(new, rx=_UNUSED, quiet=1)
                new.rename(tree)
    return tree


def extract(directory: Path, commit: str, *paths: str) -> None:
    """Put these paths of a commit into ``directory``."""
    command = ("git", "archive", "--format=zip", commit, *paths)
    packed = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if packed.returncode != 0:
        raise unittest.SkipTest(f"commit {commit} is not available: {packed.stderr.decode().strip()}")
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(directory)


@functools.cache
def tree_of(commit):
    """Return a directory with the package and the examples of ``commit``, which all tests of this process share."""
    directory = Path(f"release-{commit}").absolute()  # in trial's temporary directory
    unpack_earlier(directory, commit, "examples")
    return directory
