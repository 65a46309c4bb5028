"""Run ``twistd``, and exit as soon as it logs a traceback: ``strict_node.py FILE TWISTD_ARGUMENT...``.

The exit fails the conformance case that is running. The traceback is also appended to FILE, because a case does not
notice an exit after its last wait.
"""

import os
import sys
from functools import partial

from twisted.logger import LogEvent, eventAsText, globalLogPublisher


def exit_on_traceback(path: str, event: LogEvent) -> None:
    """If ``event`` has a traceback, write it to standard error and to the file ``path``, and exit."""
    failure = event.get("log_failure") or event.get("failure")  # the reactor still uses twisted.python.log
    if failure is None:
        return
    text = eventAsText({**event, "log_failure": failure})
    with open(path, "a", encoding="utf-8") as file:
        print(text, file=file)
    print(text, file=sys.__stderr__, flush=True)
    os._exit(os.EX_SOFTWARE)


if __name__ == "__main__":
    from twisted.scripts.twistd import run

    globalLogPublisher.addObserver(partial(exit_on_traceback, sys.argv.pop(1)))
    run()
