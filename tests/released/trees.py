"""The source tree of the last release, taken from the Git history."""

import compileall
import fcntl
import functools
import io
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.patience import WAIT_S

#: The commit of 0.14.0. The repository has no tags. A shallow clone lacks the commit, and skips its tests.
LAST_RELEASE = "87fe9d59c"
#: The feature level of the last release.
RELEASED_LEVEL = 18

#: The packages of an earlier version that neither its nodes nor its commands import. They are a quarter of its code.
_UNUSED = re.compile(r"/tree/txvbcast/(sim|bench|conformance|testing)/")


def unpack_earlier(directory: Path, commit: str = LAST_RELEASE, *more: str) -> None:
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


def run_vbcast(code: Path, *words: object) -> subprocess.CompletedProcess[str]:
    """Run the ``vbcast`` command of the version in the directory ``code``."""
    command = (sys.executable, "-m", "txvbcast.cli.main", *map(str, words))
    environment = {**os.environ, "PYTHONPATH": str(code)}
    return subprocess.run(
        command, cwd=code, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
