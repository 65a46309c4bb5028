"""The bootstrap permit's default name, and the texts that tell an operator how to create it."""

import shlex
from pathlib import Path
from typing import Final

#: The name of the file in a data directory that allows a node without data to bootstrap a new cluster.
PERMIT: Final = "bootstrap-permit"

#: The start of the reason that a node gives while it waits for a permit.
NO_PERMIT: Final = "this node has no data and no permit to bootstrap a cluster, so it waits for the other members"


def permit_command(path: Path) -> str:
    """Return the shell command that creates a permit. The node can delete the file, even if root owns it."""
    return f"touch {shlex.quote(str(path))}"


def permit_advice(path: Path) -> str:
    """Return the advice for a node that waits for a permit. It ends with the command, so that it can be copied."""
    return (
        "if its cluster exists, check that its volume is mounted and that the other members are running; "
        f"only to start a new, empty cluster, run on its host, as its user or root: {permit_command(path)}"
    )
