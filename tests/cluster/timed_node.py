"""A node that measures its reactor turns: ``timed_node.py FILE WORDS...`` runs ``twist WORDS...``.

At each SIGUSR2, the CPU time of every turn since the previous signal is written to FILE, as a JSON array of seconds.
"""

import json
import signal
import sys
from itertools import pairwise
from pathlib import Path
from time import thread_time
from typing import Any

from twisted.application.twist._twist import Twist
from twisted.internet.task import LoopingCall


def main(path: Path, words: list[str]) -> None:
    samples: list[float] = []
    sampling = LoopingCall(lambda: samples.append(thread_time()))
    reactor: Any = sampling.clock

    def report() -> None:
        unfinished = path.with_suffix(".unfinished")
        unfinished.write_text(json.dumps([end - begin for begin, end in pairwise([*samples, thread_time()])]))
        unfinished.rename(path)
        samples.clear()
        if not sampling.running:
            sampling.start(0.005)

    signal.signal(signal.SIGUSR2, lambda *_: reactor.callFromThread(report))
    Twist.main(["twist", *words])


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
