"""A leader's program that starts children in every way, both at first and while it is being stopped.

Every process inherits stdout, so its end of file shows that all have ended. A child prints "WAY ready" once it handles
SIGTERM, and "WAY terminated" if it gets one. With the argument ``stubborn``, no process exits on SIGTERM, and the
program and its first daemon keep starting children from then on. Everything ends by itself after LIFE_S.
"""

import os
import signal
import sys
import threading
import time
import warnings

LIFE_S = 120
#: The number of times that a stubborn process starts a child in each way, if it is not killed first.
ROUNDS = 40
WAYS = ("child", "group", "session", "orphan", "daemon", "stopped", "thread")


def say(text: str) -> None:
    os.write(1, f"{text}\n".encode())


def wait_for_sigterm() -> None:
    if signal.sigtimedwait([signal.SIGTERM], LIFE_S) is None:
        os._exit(1)


def keep_spawning(is_stubborn: bool) -> None:
    for _ in range(ROUNDS if is_stubborn else 0):
        spawn_all("late ", is_stubborn)
        time.sleep(0.05)
    time.sleep(LIFE_S if is_stubborn else 0)


def live(way: str, prefix: str, is_stubborn: bool) -> None:
    if way == "group":
        os.setpgid(0, 0)
    if way in ("session", "daemon", "stopped", "thread"):
        os.setsid()
    if way in ("orphan", "daemon") and os.fork():
        return
    say(f"{prefix}{way} ready")
    if way == "stopped" and not prefix:
        os.kill(os.getpid(), signal.SIGSTOP)
    wait_for_sigterm()
    say(f"{prefix}{way} terminated")
    if way == "daemon" and not prefix:
        keep_spawning(is_stubborn)
    time.sleep(LIFE_S if is_stubborn else 0)


def spawn(way: str, prefix: str, is_stubborn: bool) -> None:
    if (pid := os.fork()) == 0:
        try:
            live(way, prefix, is_stubborn)
        finally:
            os._exit(0)
    if way == "stopped" and not prefix:
        os.waitpid(pid, os.WUNTRACED)
    elif way == "daemon":
        os.waitpid(pid, 0)  # a signal that the intermediate process blocks would not reach the daemon


def spawn_all(prefix: str, is_stubborn: bool) -> None:
    for way in WAYS:
        if way == "thread":
            thread = threading.Thread(target=spawn, args=(way, prefix, is_stubborn))
            thread.start()
            thread.join()
        else:
            spawn(way, prefix, is_stubborn)


def main(is_stubborn: bool) -> None:
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # forking from a thread is one of the ways
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    spawn_all("", is_stubborn)
    say("program ready")
    wait_for_sigterm()
    keep_spawning(is_stubborn)
    spawn("daemon", "late ", is_stubborn)
    sys.exit(5)


if __name__ == "__main__":
    main(sys.argv[1:] == ["stubborn"])
