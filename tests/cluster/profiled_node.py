"""A profiled node: ``profiled_node.py FILE WORDS...`` runs ``twist WORDS...``.

Python function calls on the reactor thread are counted between the signals `BEGIN` and `END`. The counts are then
written to FILE as a JSON object, without timings.
"""

import json
import signal
import sys
from collections import Counter
from pathlib import Path
from types import CodeType, FrameType

from twisted.application.twist._twist import Twist

#: Real-time signals, because the node handles SIGUSR1 itself.
BEGIN, END = signal.SIGRTMIN, signal.SIGRTMIN + 1


def main(path: Path, words: list[str]) -> None:
    counts: Counter[CodeType] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            counts[frame.f_code] += 1

    def begin(*_: object) -> None:
        sys.setprofile(count)  # cProfile would also count C functions and other threads

    def end(*_: object) -> None:
        sys.setprofile(None)
        calls: Counter[str] = Counter()
        for code, number in counts.items():
            calls[f"{Path(code.co_filename).name}:{code.co_qualname}"] += number
        unfinished = path.with_suffix(".unfinished")
        unfinished.write_text(json.dumps(calls))
        unfinished.rename(path)

    signal.signal(BEGIN, begin)
    signal.signal(END, end)
    Twist.main(["twist", *words])


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
