"""Roll the guest back while the only other copy of some writes is down, and count the writes that are lost.

Nodes 1 and 2 acknowledge the writes while node 3 is down. Node 2 then crashes, node 3 starts, and the guest forgets the
writes. Nodes 1 and 3 are a majority, and node 3 has no evidence against node 1.
"""

import json
import os
import re
import shutil
import subprocess
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from tests.cluster.debian_guest import TIMEOUT_S
from tests.cluster.guest_backup import is_settled, join, request, start_node, wait
from tests.guest.domain import Guest
from txvbcast.config.file import load as load_config

WRITES: Final = 10
#: The time that nodes 1 and 3 get to elect a master, once they are linked. The controls show that it suffices.
ALONE_S: Final = 20


@attrs.frozen
class Rollback:
    """A way to save the guest's state and to go back to it."""

    save: Callable[[Guest], None]
    go_back: Callable[[Guest], None]
    has_genid: bool = False


ROLLBACKS: Final = {
    "revert": Rollback(Guest.take_snapshot, Guest.revert),
    "restore": Rollback(partial(Guest.back_up, quiesce=False), Guest.restore),
    "restore_quiesced": Rollback(partial(Guest.back_up, quiesce=True), Guest.restore),
    "revert_with_genid": Rollback(Guest.take_snapshot, Guest.revert, has_genid=True),
}


@attrs.frozen
class RollbackResult:
    """The results of a trial.

    :ivar writes: the number of acknowledged writes that the guest has forgotten.
    :ivar lost_writes: the number of those that a successful read has missed.
    :ivar evidence: the reasons for which the guest's node has distrusted its disk.
    :ivar load: the machine's load average.
    """

    writes: int
    lost_writes: int
    evidence: list[str]
    load: float


class Peers:
    """Nodes 2 and 3, which are plain processes.

    :param directory: a new directory for their files.
    """

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def join(self, guest: Guest) -> None:
        self._processes = {node: join(guest, self._directory, node) for node in (2, 3)}

    def start(self, node: int) -> None:
        self._processes[node] = start_node(self._directory, node)
        wait(f"node {node} responds", lambda: request(node, "GET", "/v1/status")[0] == 200)

    def kill(self, node: int) -> None:
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def wipe(self, node: int) -> None:
        shutil.rmtree(load_config(self._directory / f"host{node}/node{node}.yaml").data_dir)


def _distrust_lines(guest: Guest) -> list[str]:
    journal = guest.run("journalctl --boot --unit txvbcast@node1 --output short-precise")
    return [line for line in journal.splitlines() if "this node's disk may have been" in line]


def _stored_keys(prefix: str) -> set[str] | None:
    """Read keys through node 3. Return None if the read fails."""
    status, body = request(3, "GET", f"/v1/kv?prefix={prefix}&keys_only=1&timeout_ms=2000")
    return {item["key"] for item in json.loads(body)["items"]} if status == 200 else None


def _write(key: str) -> None:
    wait(f"{key} is written", lambda: request(2, "PUT", f"/v1/kv/{key}", "value")[0] == 200)


def _is_guest_linked() -> bool:
    return bool(json.loads(request(3, "GET", "/v1/status")[1])["members"][0]["linked"])


def _read_within(prefix: str, timeout_s: float) -> set[str] | None:
    """Return the result of the first read that succeeds, or None if none does in time."""
    until_s = time.monotonic() + timeout_s
    while (stored := _stored_keys(prefix)) is None and time.monotonic() < until_s:
        time.sleep(0.2)
    return stored


def roll_back(guest: Guest, peers: Peers, rollback: Rollback) -> RollbackResult:
    """Run a trial, and leave a cluster that can run the next one even if writes were lost."""
    guest.set_genid(rollback.has_genid)
    wait("the guest is master", lambda: is_settled(3))
    earlier_lines = _distrust_lines(guest)
    rollback.save(guest)
    prefix = f"{uuid.uuid4().hex[:8]}/"
    keys = {f"{prefix}{number}" for number in range(WRITES)}
    wait("the guest is master after its VM snapshot", lambda: is_settled(3))

    peers.kill(3)
    for key in sorted(keys):
        _write(key)
    guest.halt()
    peers.kill(2)
    peers.start(3)
    rollback.go_back(guest)
    wait("the guest is linked to node 3", _is_guest_linked)
    stored = _read_within(prefix, ALONE_S)
    lost = set() if stored is None else keys - stored

    if lost:
        peers.wipe(2)  # it would stop, because its log has diverged
    peers.start(2)
    wait("the guest is master again", lambda: is_settled(3))
    stored = _read_within(prefix, TIMEOUT_S)
    assert stored is not None, "the cluster does not serve reads, although all members are back"
    lines = [line for line in _distrust_lines(guest) if line not in earlier_lines]
    return RollbackResult(
        writes=len(keys),
        lost_writes=len(lost | keys - stored),
        evidence=re.findall(r"rolled back \((.*)\); ", "\n".join(lines)),
        load=os.getloadavg()[0],
    )
