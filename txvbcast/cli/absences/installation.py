"""The installation of txvbcast that hook scripts run."""

import sys
from contextlib import suppress
from pathlib import Path


def own_program() -> str:
    """Return the path of this installation's ``vbcast``."""
    return str(Path(sys.executable).with_name("vbcast"))


def owner_of(program: str) -> int:
    """Return the ID of a user who owns a part of a program's installation or a directory above it, or 0 for root."""
    files = [program, sys.executable, __file__] if program == own_program() else [program]
    for file in map(Path, files):
        for path in (file, *file.parents, *file.resolve().parents):
            with suppress(OSError):
                if uid := path.stat().st_uid:
                    return uid
    return 0
