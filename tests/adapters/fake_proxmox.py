"""A mock of the Proxmox VE API, written from the source of qemu-server and pve-guest-common."""

import json
import time
from typing import Any

from tests.adapters.management import OTHER_UUID, UUID, Reply

TOKEN = "txvbcast@pve!watch=5ec4e7-0f-the-t0ken"


class FakeProxmox:
    """A cluster in which the test's VM has the ID 103.

    :ivar down: the hosts that the API server cannot forward requests to.
    :ivar offline: the hosts that have left the cluster.
    :ivar rejection_delay_s: the time for which pve-http-server holds back each response with the status 401.
    """

    def __init__(self) -> None:
        self.vm: dict[str, Any] = {"vmid": 103, "type": "qemu", "node": "pve2", "status": "running"}
        self.guests = [
            {"vmid": 100, "type": "lxc", "node": "pve2", "status": "running"},
            {"vmid": 101, "type": "qemu", "node": "pve1", "status": "running", "lock": "migrate"},
            {"vmid": 102, "type": "qemu", "node": "pve1", "status": "running"},
            self.vm,
            {"vmid": 104, "type": "qemu", "node": "pve2", "status": "stopped"},
        ]
        self.uuids = {101: OTHER_UUID, 102: OTHER_UUID, 103: UUID, 104: UUID}
        self.snapshots: list[dict[str, Any]] = [{"name": "old", "vmstate": 1}, {"name": "current", "running": 1}]
        self.down: set[str] = set()
        self.offline: set[str] = set()
        self.token = TOKEN
        self.rejection_delay_s = 3.0

    def respond(self, path: str, headers: Any, _body: str) -> Reply:
        if headers["Authorization"] != f"PVEAPIToken={self.token}":
            time.sleep(self.rejection_delay_s)
            return Reply(status=401)
        match path.removeprefix("/api2/json/").split("/"):
            case ["cluster", "resources?type=vm"]:
                return Reply(json.dumps({"data": self.guests}))
            case ["cluster", "resources?type=node"]:
                states = {host: "offline" if host in self.offline else "online" for host in ("pve1", "pve2")}
                return Reply(json.dumps({"data": [{"node": host, "status": each} for host, each in states.items()]}))
            case ["nodes", host, *_] if host in self.down:
                return Reply(status=595)
            case ["nodes", _, "qemu", vmid, "config?current=1"]:
                return Reply(json.dumps({"data": {"smbios1": f"base64=1,uuid={self.uuids[int(vmid)]}"}}))
            case ["nodes", host, "qemu", vmid, "snapshot"] if (host, int(vmid)) in self._locations():
                return Reply(json.dumps({"data": self.snapshots}))
        return Reply(status=501)

    def _locations(self) -> set[tuple[str, int]]:
        return {(guest["node"], guest["vmid"]) for guest in self.guests}
