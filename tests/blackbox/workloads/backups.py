"""Backups that are restored into a new cluster, which must hold the original's data as of the backup's seq."""

import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab, LabNode, endpoint, vbcast
from tests.blackbox.ledger import Record
from tests.blackbox.ports import CALL_S, eventually, read_keys
from tests.blackbox.workloads import progress
from tests.blackbox.workloads.base import Step, Workload
from tests.blackbox.workloads.managers import embedded_records
from txvbcast.config.file import load
from txvbcast.deploy.init_files import CERTS

#: The number of the host on which backups are restored.
_HOST: Final = 250


@attrs.frozen
class Contents:
    """A cluster's keys, with their values and versions, and its embedded ledger."""

    keys: Mapping[str, tuple[str, int]]
    records: Sequence[Record]


class Backups(Workload):
    """An operator who backs up a random node, and restores the file on a spare host."""

    required = ("restored",)
    rest = 5.0
    pause_s = 20.0

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._host = lab.add_host(_HOST)
        self._restored: dict[int, Contents] = {}

    def steps(self) -> Iterable[Step]:
        return (self._back_up,)

    def _back_up(self) -> None:
        written = self.ports.http(self.any_node()).send("PUT", "/v1/kv/backup", body=b"due", wait_s=CALL_S)
        node = self.lab[self.any_node()]
        backup = self.ports.http(node.node_id).get("/v1/backup", wait_s=2 * CALL_S)
        seq = backup.header_number("Vbcast-Applied")
        if backup.headers["vbcast-quorum"] == "true" and seq < written.field("seq", int):
            raise Violation(f"node {node.node_id} confirmed a backup at seq {seq} after the write {written.to_json()}")
        file = self.lab.directory / f"{seq}.backup"
        file.write_bytes(backup.content)
        self._restored[seq] = self._restore(file, node)
        self.done["restored"] += 1

    def _restore(self, file: Path, origin: LabNode) -> Contents:
        host, where = self._host, endpoint(_HOST, "peer")
        home = host.config.parent
        options = ("--host", where.host, "--port", where.port, "--home", home, "--certs", self.lab.directory / CERTS)
        vbcast("restore", file, *options, on=host)
        host.config = home / "node1.yaml"
        restored, saved = ((each.protocol.heartbeat, each.queue) for each in map(load, (host.config, origin.config)))
        if restored != saved:
            raise Violation(f"{file.name} was restored with the settings {restored} instead of {saved}")
        host.configure(resource_managers=origin.settings()["resource_managers"])
        host.start()
        try:
            contents = self._read(host, f"the cluster from {file.name}")
        finally:
            host.stop()
        shutil.rmtree(home)
        return contents

    def _read(self, node: LabNode, name: str) -> Contents:
        return eventually(self.lab, f"{name} serves", lambda: Contents(read_keys(node.api), embedded_records(node.api)))

    def check(self) -> Iterator[str]:
        final = self._read(self.lab[self.any_node()], "the cluster")
        for seq, restored in self._restored.items():
            yield from check_restored(seq, restored, final)


def check_restored(seq: int, restored: Contents, final: Contents) -> Iterator[str]:
    """Compare a restored backup of ``seq`` with the part of the cluster's final data that has not changed since."""
    unchanged = {key: row for key, row in final.keys.items() if row[1] <= seq}
    if wrong := [key for key, row in unchanged.items() if restored.keys.get(key) != row]:
        yield f"the backup at seq {seq} has lost or changed the keys {wrong[:3]}"
    if extra := [
        key
        for key, (_, version) in restored.keys.items()
        if version > seq or (key.startswith(progress.PREFIX) and key not in unchanged)
    ]:
        yield f"the backup at seq {seq} has keys that the cluster did not have then: {extra[:3]}"
    if list(restored.records) != [record for record in final.records if record[0] <= seq]:
        yield f"the backup at seq {seq} has another ledger than the cluster had then"
