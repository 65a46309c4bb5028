"""Locate the etcd and Kubernetes programs that ``scripts/get-tools`` downloads."""

import os
import shutil
from pathlib import Path
from typing import Final

#: The environment variable that overrides the download directory, which is ``.tools`` in the checkout.
TOOLS_VARIABLE: Final = "TXVBCAST_TOOLS"


def directory() -> Path:
    """Return the directory that holds the downloaded programs. It need not exist."""
    return Path(os.environ.get(TOOLS_VARIABLE) or Path(__file__).parents[2] / ".tools").absolute() / "bin"


def find(name: str) -> str | None:
    """Return the path of a downloaded program, such as ``etcdctl`` or ``kube-apiserver``, or None if it is missing."""
    return shutil.which(name, path=directory())
