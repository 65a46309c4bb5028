"""Report memory ballooning on this machine to the `command` adapter: watch_balloon.py [MEMINFO]."""

import json
import sys
import time

POLL_INTERVAL_S = 0.5
SETTLED = 4  # number of polls without a change after which ballooning has ended


def total_bytes(path: str) -> int:
    """Return the kernel's total memory, which excludes the balloon's pages."""
    with open(path) as lines:
        words = next(line.split() for line in lines if line.startswith("MemTotal:"))
    return int(words[1]) * 1024


def emit(event: str, number: int, **facts: object) -> None:
    print(json.dumps({"event": event, "id": f"balloon-{number}", **facts}), flush=True)


def main(path: str = "/proc/meminfo") -> None:
    known, number, unchanged = total_bytes(path), 0, SETTLED
    while True:
        time.sleep(POLL_INTERVAL_S)
        now = total_bytes(path)
        if now != known:
            begin = {"event": "begin", "kind": "memory"}
            event = {"event": "update"} if unchanged < SETTLED else begin
            number += event is begin
            emit(number=number, facts={"memory_bytes": now, "memory_delta_bytes": now - known}, **event)
            known, unchanged = now, 0
        elif unchanged < SETTLED:
            unchanged += 1
            if unchanged == SETTLED:
                emit("end", number, outcome="done")


main(*sys.argv[1:])
