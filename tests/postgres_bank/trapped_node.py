"""Run a node that sends a signal at a chosen SQL statement: ``trapped_node TRAP GROUP TWIST-ARGUMENT...``.

The file TRAP, when it exists, holds a pattern for the phase, a process ID (0 for the node) and a signal, in JSON.
It is deleted when it triggers. The node runs in the group GROUP, by which packet filters recognize its connections.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import sys
from pathlib import Path

from tests.postgres_bank.statements import intercepted


def main() -> None:
    trap = Path(sys.argv.pop(1))
    os.setgid(int(sys.argv.pop(1)))

    def trigger(phase: str) -> None:
        if trap.exists():
            pattern, pid, number = json.loads(trap.read_text())
            if re.match(pattern, phase):
                trap.unlink()
                os.kill(pid or os.getpid(), number)

    with intercepted(trigger):
        runpy.run_module("twisted", run_name="__main__")


if __name__ == "__main__":
    main()
