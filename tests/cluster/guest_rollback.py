"""Back up a QEMU guest, roll it back to a VM snapshot of overlapping operations, and print the observations as JSON.

Usage, in new namespaces: ``python -m tests.cluster.guest_rollback FOLDER``, where ``FOLDER`` has the guest's image.
"""

from __future__ import annotations

import http.client
import itertools
import json
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import HttpsServer
from tests.cluster.debian_guest import ADDRESS, UUID, DebianGuest
from tests.cluster.guest_backup import NETWORK, back_up, get, is_settled, log, request, wait
from tests.security.certified import NOW, directory
from txvbcast.security.identity import NodeIdentity

WRITES: Final = 10
#: The ID of each node's VM in the mock.
VMS: Final = {1: 103, 2: 101, 3: 102}

_PROXMOX_HOST: Final = "192.0.2.2"
_RELAY_PORT: Final = 1024
#: Makes the test a local client of the guest's node, whose record of acknowledgements is not rolled back.
_RELAY: Final = (
    f"systemd-run --socket-property=ListenStream={_RELAY_PORT} /lib/systemd/systemd-socket-proxyd @vbcast-http-8412"
)


def in_guest(method: str, path: str, body: str = "") -> str | None:
    """Send a request to the guest's node, and return the body if it succeeds."""
    connection = http.client.HTTPConnection(ADDRESS, _RELAY_PORT, timeout=60)
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.request(method, path, body, {"Host": "localhost", "Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
        if response.status == 200:
            return text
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

    guest.monitor("loadvm upgrade")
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


def main(folder: Path) -> None:
    subprocess.run(["sh", "-ec", NETWORK], check=True)
    guest = DebianGuest(folder)
    try:
        json.dump({**back_up(guest, folder), "rollback": roll_back(guest, folder)}, sys.stdout)
    finally:
        guest.end()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
