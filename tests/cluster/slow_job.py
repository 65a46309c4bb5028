"""A job that needs half a second to stop. It appends its steps to the file ``$JOBS``.

As a script, it is the command of ``vbcast kv lead``.
"""

import os
import signal
import threading
import time

STOP_S = 0.5


def job(token, stop):
    with open(os.environ["JOBS"], "a", buffering=1) as steps:
        while not stop.wait(0.02):
            steps.write(f"{time.monotonic()} {token} works\n")
        time.sleep(STOP_S)
        steps.write(f"{time.monotonic()} {token} stopped\n")


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    thread = threading.Thread(target=job, args=(os.environ["VBCAST_LOCK_TOKEN"], stop := threading.Event()))
    thread.start()
    signal.sigwait([signal.SIGTERM])
    stop.set()
