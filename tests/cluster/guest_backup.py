"""Form a cluster with a QEMU guest, and back the guest up while it is master under load."""

import http.client
import json
import re
import shlex
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from tests.cluster.debian_guest import ADDRESS, PYTHON, TIMEOUT_S, DebianGuest
from txvbcast.admin_client.local_proof import proven

STOP_S: Final = 10
#: Shorter than the stop, as is the heartbeat timeout of 5 s.
TTL_S: Final = 8
GUEST_LEASE, OTHER_LEASE = 1, 2
#: A pattern for the secret of the local socket in the guest.
SECRET_FILE: Final = "/var/lib/txvbcast/*/local-secret"

NETWORK: Final = """\
ip link set lo up
ip tuntap add tap0 mode tap
ip address add 192.0.2.2/24 dev tap0
ip address add 192.0.2.3/24 dev tap0
ip link set tap0 up
"""

#: An application in the guest that holds a lease through the guest's node.
_HOLDER: Final = f"""\
import glob, socket, time
path, body = "/v1/leases", '{{"ttl_s": {TTL_S}, "lease": {GUEST_LEASE}}}'
while True:
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(bytes(1) + b"vbcast-http-8412")
        for name in glob.glob("{SECRET_FILE}"):
            link.sendall(b"?%b\\r\\n" % open(name, "rb").read().split()[-1])
        head = ["POST " + path + " HTTP/1.1", "Host: localhost", "Content-Type: application/json"]
        link.sendall("\\r\\n".join([*head, "Content-Length: " + str(len(body)), "", body]).encode())
        link.recv(4096)
    path, body = "/v1/leases/{GUEST_LEASE}/keep", ""
    time.sleep(1)
"""


def request(node: int, method: str, path: str, body: str = "") -> tuple[int, str]:
    """Send a request to the local socket of node 2 or 3, and return the status and the body."""
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(TIMEOUT_S)
        connection.sock.connect(f"\0vbcast-http-84{node}2")
        connection.sock = proven(connection.sock, TIMEOUT_S)
        connection.request(method, path, body, {"Content-Type": "application/json"} if method == "POST" else {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def get(path: str) -> Any:
    return json.loads(request(2, "GET", path)[1])


def log(text: object) -> None:
    sys.stderr.write(f"{time.strftime('%X')} {text}\n")


def wait(what: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
    until_s = time.monotonic() + timeout_s
    while time.monotonic() < until_s:
        with suppress(OSError):
            if condition():
                log(what)
                return
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting until {what}")


def is_settled(size: int, master: int = 1) -> bool:
    """Return whether node ``master``, by default the guest, is master of ``size`` normal voters."""
    status = get("/v1/status")
    voters = [each for each in status.get("members", []) if each["voter"] and each["standing"] == "normal"]
    return status.get("master") == master and len(voters) == size


def start_node(folder: Path, node: int) -> subprocess.Popen[bytes]:
    """Start a node that has joined. It ends with the PID namespace."""
    twistd = Path(sys.executable).with_name("twistd")
    with (folder / f"node{node}.log").open("a") as output:
        command = [twistd, "-n", "vbcast", "--config", folder / f"host{node}/node{node}.yaml"]
        return subprocess.Popen(command, stdout=output, stderr=output)


def join(guest: DebianGuest, folder: Path, node: int) -> subprocess.Popen[bytes]:
    """Add a node that runs outside the guest, and return its process."""
    token = max(guest.run("vbcast members invite").split(), key=len)
    programs, home = Path(sys.executable).parent, folder / f"host{node}"
    options = ["--home", home, "--host", f"192.0.2.{node}", "--port", f"84{node}0"]
    subprocess.run([programs / "vbcast", "join", token, *options], check=True, stdout=sys.stderr)
    process = start_node(folder, node)
    wait(f"node {node} is a voter", lambda: is_settled(node))
    return process


class Load(threading.Thread):
    """Writes through one node without retrying, and renews a lease there."""

    def __init__(self, node: int) -> None:
        super().__init__(daemon=True)
        self.node, self.written = node, 0
        self.failures: list[str] = []
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(0.1):
            try:
                status, body = request(self.node, "PUT", f"/v1/kv/load{self.node}", str(self.written))
                request(self.node, "POST", f"/v1/leases/{OTHER_LEASE}/keep")
            except (OSError, http.client.HTTPException) as error:
                status, body = 0, repr(error)
            if status == 200:
                self.written += 1
            else:
                log(f"a write through node {self.node} failed: {status} {body}")
                self.failures.append(body)


def events() -> list[str]:
    """Return the kinds of node 2's events."""
    return re.findall("(?m)^event: (.*)$", request(2, "GET", "/v1/events?from=1&follow=0")[1])


def form_cluster(guest: DebianGuest, folder: Path, heartbeat: str = "{preset: wan}") -> None:
    """Start node 1 in the guest, and add two nodes. An emulated CPU is too slow for the default ``heartbeat``."""
    guest.wait_for_boot()
    log("the guest has booted")
    log(guest.run(f"vbcast create --host {ADDRESS} --setup-platform --no-start"))
    guest.run(f"echo 'heartbeat: {heartbeat}' >>/etc/txvbcast/node1.yaml; systemctl enable --now txvbcast@node1")
    # With a long heartbeat timeout, the first election can outlast an invitation's own timeout.
    guest.run("for attempt in $(seq 20); do vbcast master show && exit; sleep 2; done; exit 1")
    for node in (2, 3):
        join(guest, folder, node)


def back_up(guest: DebianGuest, folder: Path) -> dict[str, object]:
    form_cluster(guest, folder)
    before_backup = json.loads(guest.run("vbcast platform --json"))
    guest.run(f"systemd-run {PYTHON} -c {shlex.quote(_HOLDER)}")
    wait("the guest holds its lease", lambda: request(2, "GET", f"/v1/leases/{GUEST_LEASE}")[0] == 200)
    request(2, "POST", "/v1/leases", json.dumps({"ttl_s": TTL_S, "lease": OTHER_LEASE}))
    loads = [Load(2), Load(3)]
    for load in loads:
        load.start()
    wait("the guest is master under load", lambda: is_settled(3) and all(load.written > 10 for load in loads))
    earlier_events = len(events())

    frozen = guest.agent("guest-fsfreeze-freeze")
    log("the guest is frozen")
    guest.qmp("stop")
    before = [load.written for load in loads]
    time.sleep(STOP_S)
    written = [load.written - count for load, count in zip(loads, before, strict=True)]
    standings = [each["standing"] for each in get("/v1/status")["members"]]
    guest.qmp("cont")
    guest.agent("guest-fsfreeze-thaw")
    log("the guest is thawed")

    wait("the guest is master again", lambda: is_settled(3))
    time.sleep(TTL_S + 1)  # a lease that is no longer renewed expires in this time
    leases = [request(2, "GET", f"/v1/leases/{lease}")[0] for lease in (GUEST_LEASE, OTHER_LEASE)]
    for load in loads:
        load.ended.set()
        load.join()
    observed = {
        "failures": [each for load in loads for each in load.failures],
        "evidence_before": before_backup["pauses"][0]["evidence"],
        "frozen": frozen,
        "written_during_stop": written,
        "standings_during_stop": standings,
        "leases": leases,
        "events": events()[earlier_events:],
    }
    log(observed)
    for name, command in ("history", "vbcast inactive history --json"), ("platform", "vbcast platform --json"):
        observed[name] = json.loads(guest.run(command))
        log(f"{command} has finished")
    return {**observed, "uuid": guest.run("runuser -u txvbcast cat /run/txvbcast@node1/product_uuid").strip()}
