"""A WSGI application that connects at import, before its server forks the workers.

``$NODE_ENDPOINT`` is the node. ``$GATE`` is a directory, with which the test stops each worker in one request.
"""

import fcntl
import json
import os
from pathlib import Path

from tests.patience import WAIT_S
from txvbcast.client import blocking

GATE = Path(os.environ["GATE"])
IMPORTER = {"pid": os.getpid()}

client = blocking.connect(os.environ["NODE_ENDPOINT"], timeout=WAIT_S)
IMPORTER["session"] = client.session


def wait_at_gate():
    """Announce this worker, and wait until the test unlocks the gate.

    gevent does not patch ``flock``, so the whole worker stops, and another one must accept the next request.
    """
    with open(GATE / "lock") as lock:
        (GATE / f"{os.getpid()}.worker").touch()
        fcntl.flock(lock, fcntl.LOCK_SH)


def claim():
    return client.put("winner", str(os.getpid()), if_version=0, timeout=WAIT_S).ok


def increment():
    with client.lock("counter-lock", ttl=int(WAIT_S), timeout=WAIT_S):
        found = client.get("counter", timeout=WAIT_S)
        value = int(found.value) + 1 if found else 1
        client.put("counter", str(value), timeout=WAIT_S)
    return value


def application(environment, start_response):
    wait_at_gate()
    result = {"/claim": claim, "/increment": increment}[environment["PATH_INFO"]]()
    body = json.dumps({"result": result, "pid": os.getpid(), "session": client.session, "importer": IMPORTER}).encode()
    start_response("200 OK", [("Content-Type", "application/json"), ("Content-Length", str(len(body)))])
    return [body]
