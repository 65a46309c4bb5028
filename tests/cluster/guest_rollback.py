"""Back up a QEMU guest, roll it back to VM snapshots as master and as follower, and print the observations as JSON.

Usage, in new namespaces: ``python -m tests.cluster.guest_rollback FOLDER``, where ``FOLDER`` has the guest's image.
"""

import http.client
import itertools
import json
import shlex
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import HttpsServer
from tests.cluster.debian_guest import ADDRESS, GENERATION_FILE, SHELL_PORT, UUID, DebianGuest, run_in_shell
from tests.cluster.guest_backup import NETWORK, SECRET_FILE, back_up, get, is_settled, log, request, wait
from tests.security.certified import NOW, directory
from txvbcast.security.identity import NodeIdentity

WRITES: Final = 10
READMISSION_TIMEOUT_S: Final = 180
#: The ID of each node's VM in the mock.
VMS: Final = {1: 103, 2: 101, 3: 102}

_PROXMOX_HOST: Final = "192.0.2.2"
_RELAY_PORT: Final = 1024
#: Makes the test a local client of the guest's node, whose record of acknowledgements is not rolled back.
_RELAY: Final = (
    f"systemd-run --socket-property=ListenStream={_RELAY_PORT} /lib/systemd/systemd-socket-proxyd @vbcast-http-8412"
)
#: The line that gives a connection through the relay local access. It changes whenever the node starts.
_proof = bytearray()


def _has_new_proof() -> bool:
    """Fetch the secret of the guest's local socket, and return whether it has changed."""
    secret = run_in_shell(socket.create_connection((ADDRESS, SHELL_PORT), 60), f"tail -n 1 {SECRET_FILE}")
    before, _proof[:] = bytes(_proof), f"?{secret}\r\n".encode()
    return before != _proof


def in_guest(method: str, path: str, body: str = "") -> str | None:
    """Send a request to the guest's node, and return the body if it succeeds."""
    connection = http.client.HTTPConnection(ADDRESS, _RELAY_PORT, timeout=60)
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.send(bytes(_proof))
        connection.request(method, path, body, {"Host": "localhost", "Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
        if response.status == 200:
            return text
        if "tls-required" in text and _has_new_proof():
            return in_guest(method, path, body)
        log(f"{method} {path} in the guest: {response.status} {text}")
    return None


def add_adapters(guest: DebianGuest, folder: Path) -> FakeProxmox:
    """Start a mock of Proxmox, which ends with this process, and make all nodes poll it."""
    proxmox, cluster_id = FakeProxmox(), "0" * 32
    proxmox.uuids[VMS[1]] = UUID
    proxmox.snapshots.append({"name": "upgrade", "snapstate": "prepare", "vmstate": 1})
    lock(proxmox, "", *VMS)
    certs = directory(folder / "proxmox", cluster_id, nodes=0)
    certs.add_node(NodeIdentity(cluster_id, 1), NOW, [_PROXMOX_HOST])
    server = HttpsServer(unittest.TestCase(), certs, proxmox.respond, _PROXMOX_HOST)
    for node, vm in VMS.items():
        home = Path("/etc/txvbcast") if node == 1 else folder / f"host{node}"
        options = {"url": server.url, "token_file": f"{home}/pve-token", "ca_file": f"{home}/pve.pem"}
        own = {"interval": "5s", "timeout": "60s"} if node == 1 else {"vm": vm}
        adapters = json.dumps([{"plugin": "proxmox", "options": {**options, **own, "length": "5m"}}])
        texts = {"pve-token": TOKEN, "pve.pem": certs.ca.read_text(), f"node{node}.yaml": f"adapters: {adapters}"}
        script = "; ".join(
            f"echo {shlex.quote(text)} >>{shlex.quote(str(home / name))}" for name, text in texts.items()
        )
        if node == 1:
            guest.run(f"{script}; systemctl reload txvbcast@node1")
        else:
            subprocess.run(["sh", "-ec", script], check=True)
            status, body = request(node, "POST", "/v1/reload")
            assert status == 200, body
    return proxmox


def lock(proxmox: FakeProxmox, name: str, *nodes: int) -> None:
    for each in proxmox.guests:
        if each["vmid"] in [VMS[node] for node in nodes]:
            each["lock"] = name


def roll_back(guest: DebianGuest, folder: Path) -> dict[str, object]:
    guest.run(_RELAY)
    proxmox = add_adapters(guest, folder)
    wait("the old value is written", lambda: in_guest("PUT", "/v1/kv/marker", "old"))
    for node in (2, 3, 1):  # the last to announce would be the one that keeps its vote
        lock(proxmox, "snapshot", node)
        wait(f"node {node} is absent", lambda k=node: get("/v1/status")["members"][k - 1]["standing"] == "inactive")
    voters = json.loads(in_guest("GET", "/v1/status") or "")["quorum"]["voters"]
    guest.monitor("savevm upgrade")
    lock(proxmox, "", *VMS)
    wait("all nodes are back", lambda: is_settled(3))
    wait("the new value is written", lambda: request(2, "PUT", "/v1/kv/marker", "new")[0] == 200)

    guest.revert("upgrade", new_generation=False)
    log("the guest is rolled back")
    paths, acknowledged = (f"/v1/kv/after{each}" for each in itertools.count()), []

    def write() -> bool:
        if in_guest("PUT", path := next(paths), "x"):
            acknowledged.append(path)
        return len(acknowledged) >= WRITES

    with ThreadPoolExecutor(1) as pool:
        first_read = pool.submit(in_guest, "GET", "/v1/kv/marker")
        wait("the guest acknowledges writes", write)
    wait("the guest is master again", lambda: is_settled(3))
    return {
        "voters_in_snapshot": voters,
        "first_read": first_read.result(),
        "lost": [path for path in acknowledged for node in (2, 3) if request(node, "GET", path) != (200, "x")],
        "last_read": in_guest("GET", "/v1/kv/marker"),
    }


def generation(guest: DebianGuest) -> str:
    """Return the hash of the VM generation ID that the guest's node has last recorded."""
    return str(json.loads(guest.run("cat /var/lib/txvbcast/node1/pause.json"))["generations"][GENERATION_FILE])


def voting_disk() -> str | None:
    """Return the guest's disk ID if both it and the master, node 2, consider it a normal voter with that disk."""
    text = in_guest("GET", "/v1/status")
    if text is None or not is_settled(3, master=2):
        return None
    own, masters = json.loads(text), get("/v1/status")
    rows = own["members"][0], masters["members"][0]
    is_voting = all(row["has_named_disk"] and row["voter"] and row["standing"] == "normal" for row in rows)
    return own["disk_id"] if is_voting and masters["members"][0]["linked"] else None


def wait_for_voting_disk(other_than: str = "", meanwhile: Callable[[], object] = lambda: None) -> str:
    found = None

    def is_voting() -> bool:
        nonlocal found
        meanwhile()
        found = voting_disk()
        return found not in (None, other_than)

    wait(f"the follower {'is re-admitted' if other_than else 'votes'}", is_voting, READMISSION_TIMEOUT_S)
    return str(found)


class FollowerWrites:
    """Creates distinct keys through the guest's node, and keeps the result of each acknowledged write."""

    def __init__(self, prefix: str) -> None:
        self._keys = (f"{prefix}-{number}" for number in itertools.count())
        self._results: dict[str, Any] = {}

    def write(self) -> bool:
        key = next(self._keys)
        if text := in_guest("PUT", f"/v1/kv/{key}", key):
            self._results[key] = json.loads(text)
        return bool(text)

    def wrong(self) -> list[str]:
        """Return the keys that are missing on another node, or whose version is not the acknowledged one."""
        return [
            key
            for key, result in self._results.items()
            if any(request(node, "GET", f"/v1/kv/{key}") != (200, key) for node in (2, 3))
            or request(2, "DELETE", f"/v1/kv/{key}?if_version={result['version']}")[0] != 200
        ]


def revert_follower(guest: DebianGuest, name: str, times: int, new_generation: bool) -> dict[str, object]:
    """Take a VM snapshot of the guest as a follower. Write through it before and after each revert to that snapshot."""
    wait("node 2 is master", lambda: request(2, "POST", "/v1/master", '{"to": 2}')[0] == 200)
    disks, generations = [wait_for_voting_disk()], [generation(guest)]
    guest.monitor(f"savevm {name}")
    wait_for_voting_disk()
    # This is the first request after the VM snapshot and after each revert, so the node gives it the same number.
    take_lock = partial(in_guest, "PUT", f"/v1/kv/{name}?if_version=0", "guest")
    assert take_lock()
    assert request(2, "PUT", f"/v1/kv/{name}", "another holder")[0] == 200
    writes = FollowerWrites(name)
    written, locks = [sum(writes.write() for _ in range(WRITES))], []
    for _ in range(times):
        guest.revert(name, new_generation)
        log(f"the follower is reverted to {name}")
        locks.append(take_lock())
        if new_generation:
            wait("the follower has seen a new VM generation", lambda: generation(guest) != generations[0])
        disks.append(wait_for_voting_disk(other_than=disks[0], meanwhile=writes.write))
        generations.append(generation(guest))
        written.append(sum(writes.write() for _ in range(WRITES)))
    observed: dict[str, object] = {
        "disks": disks,
        "generations": generations,
        "locks": locks,
        "holder": in_guest("GET", f"/v1/kv/{name}"),
        "written": written,
        "wrong": writes.wrong(),
    }
    log(observed)
    return observed


def migrate_and_boot(guest: DebianGuest) -> dict[str, object]:
    """Observe the follower's identity through a migration and a power cycle, neither of which is a revert."""
    wait("node 2 is master", lambda: request(2, "POST", "/v1/master", '{"to": 2}')[0] == 200)
    identities = [(wait_for_voting_disk(), generation(guest))]
    guest.migrate()
    log("the follower has migrated")
    identities.append((wait_for_voting_disk(), generation(guest)))
    guest.power_cycle()
    guest.run(f"systemctl start txvbcast@node1; {_RELAY}")
    log("the follower has booted")
    identities.append((wait_for_voting_disk(), generation(guest)))
    (pause,) = [
        each for each in json.loads(in_guest("GET", "/v1/status") or "")["adapters"] if each["adapter"] == "pause"
    ]
    return {
        "identities": identities,
        "failed_reads": pause["counters"].get("lost", 0),
        "vm_generation": json.loads(guest.run("vbcast platform --json"))["vm_generation"],
    }


def main(folder: Path) -> None:
    subprocess.run(["sh", "-ec", NETWORK], check=True)
    guest = DebianGuest(folder)
    try:
        observed = back_up(guest, folder)
        observed["rollback"] = roll_back(guest, folder)
        observed["no_revert"] = migrate_and_boot(guest)
        log(observed["no_revert"])
        observed["new_generation"] = revert_follower(guest, "new_generation", times=2, new_generation=True)
        observed["same_generation"] = revert_follower(guest, "same_generation", times=1, new_generation=False)
        json.dump(observed, sys.stdout)
    finally:
        guest.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
