"""A node under cProfile: ``profiled_node.py FILE WORDS...`` runs ``twist WORDS...``.

Python function calls on the reactor thread are counted between the signals `BEGIN` and `END`. The counts are then
written to FILE as a JSON object, without timings.
"""

from __future__ import annotations

import json
import signal
import sys
from collections import Counter
from cProfile import Profile
from pathlib import Path

from twisted.application.twist._twist import Twist

#: Real-time signals, because the node handles SIGUSR1 itself.
BEGIN, END = signal.SIGRTMIN, signal.SIGRTMIN + 1


def main(path: Path, words: list[str]) -> None:
    profile = Profile(builtins=False)

    def begin(*_: object) -> None:
        profile.enable()

    def end(*_: object) -> None:
        profile.disable()
        calls: Counter[str] = Counter()
        for entry in profile.getstats():
            assert not isinstance(entry.code, str)  # C functions are not profiled
            calls[f"{Path(entry.code.co_filename).name}:{entry.code.co_qualname}"] += entry.callcount
        unfinished = path.with_suffix(".unfinished")
        unfinished.write_text(json.dumps(calls))
        unfinished.rename(path)

    signal.signal(BEGIN, begin)
    signal.signal(END, end)
    Twist.main(["twist", *words])


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
