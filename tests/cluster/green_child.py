"""Share a blocking client between green threads. A failed check raises an exception.

Usage: servers-python -m tests.cluster.green_child {gevent,eventlet} {before,after} ENDPOINT

The second argument says whether the standard library is patched before or after the client connects.
"""

import importlib
import sys

from tests.patience import WAIT_S

THREADS = 5
REQUESTS_PER_THREAD = 40


def patch(green):
    if green.__name__ == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    else:
        green.monkey_patch()


def result_of(thread):
    """Wait for a green thread, and return its result or raise its exception."""
    return thread.get() if hasattr(thread, "get") else thread.wait()


def check_timeouts(green, client, key):
    """End many requests with the framework's timeout, and check that the client still works."""

    def serve(number):
        for request in range(REQUESTS_PER_THREAD):
            limit = green.Timeout(0.001 * (1 + (7 * request + number) % 20))
            try:
                with limit:
                    while True:
                        client.get(key, timeout=WAIT_S)
            except green.Timeout as raised:
                if raised is not limit:
                    raise

    for thread in [green.spawn(serve, number) for number in range(THREADS)]:
        result_of(thread)
    assert client.put(key, "afterwards", timeout=WAIT_S).ok
    assert client.get(key, timeout=WAIT_S).value == b"afterwards"


def check_lock(green, client, key):
    """Check that a lock's holder can write and release it while another green thread waits for it."""
    name = f"{key}/lock"

    def read_under_lock():
        with client.lock(name, ttl=int(WAIT_S), timeout=WAIT_S):
            return client.get(key, timeout=WAIT_S).value

    with client.lock(name, ttl=int(WAIT_S), timeout=WAIT_S):
        waiter = green.spawn(read_under_lock)
        while len(client.items(name, timeout=WAIT_S)) < 2 and not waiter.dead:  # each contender has a key
            green.sleep(0.01)
        client.put(key, "from the holder", timeout=WAIT_S)
    assert result_of(waiter) == b"from the holder"


def main(framework, when, endpoint):
    green = importlib.import_module(framework)
    if when == "before":
        patch(green)
    client = importlib.import_module("txvbcast.client.blocking").connect(endpoint, timeout=WAIT_S)
    if when == "after":
        patch(green)
    check_timeouts(green, client, f"{framework}/{when}")
    check_lock(green, client, f"{framework}/{when}")
    client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
