"""Add the fixture of a cluster that a release has recovered: ``python -m tests.stored.write_recovered RELEASE``.

The argument and the requirements are those of :mod:`tests.stored.write`. The cluster is restored from a backup, takes a
snapshot, and is recovered again with ``vbcast members replace``. Both recoveries discard writes.
"""

import json
import lzma
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.levels import INSTANCE_VOTE_LEVEL
from tests.stored.contents import NODES, Ports, create_seats, install_plugin
from tests.stored.recovered_contents import (
    EXTERNAL,
    RECOVERED,
    VOTED,
    add_managers,
    install_book,
    read_all,
    run_instance,
    write_all,
)
from tests.stored.write import FIRST_BASE_PORT, ReleasedCluster, describe, main, pack, wait_until


class RecoveredCluster(ReleasedCluster):
    """Three nodes of a release, with the managers of :func:`.add_managers`."""

    def configure(self) -> None:
        super().configure()
        add_managers(self.ports.directory, self.features)
        install_plugin(self.scratch)
        install_book(self.scratch)

    def write(self, word: str, *served: str) -> None:
        """Commit a word in every manager, and let the instances of ``served`` apply it."""
        write_all(self.ports, word)
        for name in served:
            if error := run_instance(self.ports, name, word, code=None, python=self.programs / "python"):
                raise AssertionError(error)

    def write_voted(self) -> None:
        """Commit a transaction that waits for the vote of an instance."""
        with ThreadPoolExecutor() as pool:
            instance = pool.submit(run_instance, self.ports, VOTED, "yes", code=None, python=self.programs / "python")
            self.ports.call(1, "/v1/tx", {"rm": VOTED, "payload": "yes", "timeout_ms": 60_000})
        if error := instance.result():
            raise AssertionError(error)

    def wipe(self, *node_ids: int) -> None:
        """Delete the data directories of stopped nodes, and empty their databases."""
        directory = self.ports.directory
        for node_id in node_ids:
            shutil.rmtree(directory / f"node{node_id}")
            for path in (*directory.glob(f"seats{node_id}.db*"), directory / f"book{node_id}.json"):
                path.unlink()
            create_seats(directory, node_id)

    def back_up(self, path: Path) -> None:
        self.vbcast("--node", self.ports.address(1), "backup", path)

    def restore(self) -> None:
        self.write("first", *EXTERNAL)
        self.back_up(self.scratch / "earlier")
        self.write("lost-by-restore")
        self.shut_down(*reversed(NODES))
        self.wipe(*NODES)
        for config in self.ports.directory.glob("node?.yaml"):
            config.write_text(config.read_text().replace("\ncluster:\n", "\ncluster:\n  generation: 1\n"))
        self.vbcast("restore", self.scratch / "earlier", self.ports.directory)
        self.start()
        self.write("restored", *EXTERNAL)

    def compact(self) -> None:
        applied = self.ports.call(1, "/v1/status")["applied"]

        def write_unless_compacted() -> bool:
            self.ports.call(1, "/v1/kv/filler", b"x" * 4000, "PUT")
            return all(each["log_begin"] > applied for each in self.statuses())

        wait_until("the log is compacted", write_unless_compacted)

    def replace_disks(self) -> None:
        """Return node 1 to an earlier copy, and lose the other disks. Leave a refused instance in ``old.json``."""
        directory, image = self.ports.directory, self.scratch / "image"
        self.shut_down(*reversed(NODES))
        shutil.copytree(directory, image)
        self.start()
        for number in range(10):
            self.write(f"lost-by-replace-{number}")
        self.write("lost-by-replace", "orders")
        self.shut_down(*reversed(NODES))
        shutil.copy(directory / "orders.json", image / "old.json")
        shutil.rmtree(directory)
        image.rename(directory)
        self.wipe(2, 3)
        self.launch(1)
        wait_until("node 1 has started", lambda: self.ports.request(1, "/v1/status")[0] == 200)
        for node_id in 2, 3:
            self.vbcast("--node", self.ports.address(1), "members", "replace", node_id)
        self.launch(2, 3)
        self.wait_ready()
        self.write("replaced", "orders")
        if "applied_seq 0" not in run_instance(
            self.ports, "orders", "none", "old", code=None, python=self.programs / "python"
        ):
            raise AssertionError("the old instance was not refused")


def write_fixture(programs: Path, scratch: Path) -> Path:
    """Let the release in ``programs`` write a fixture, and return its folder."""
    version, level, _ = describe(programs)
    folder = RECOVERED / version
    if folder.exists():
        sys.exit(f"{folder} already exists")
    ports = Ports(scratch / "cluster", FIRST_BASE_PORT)
    features = [VOTED] * (level >= INSTANCE_VOTE_LEVEL)
    cluster = RecoveredCluster(programs, scratch, ports, ["snapshot", *features])
    expected = {"version": version, "level": level, "base_port": ports.base_port, "features": ["sql", *features]}
    cluster.configure()
    with cluster.running():
        cluster.restore()
        cluster.compact()
        cluster.replace_disks()
        if VOTED in features:
            cluster.write_voted()
        expected["backup"] = cluster.record(lambda node_id: read_all(ports, node_id))
        cluster.back_up(scratch / "backup")
        cluster.write("last")
        expected["cluster"] = cluster.record(lambda node_id: read_all(ports, node_id))
        cluster.stop()
    folder.mkdir(parents=True)
    pack(ports.directory, folder / "cluster.tar.xz")
    (folder / "backup.xz").write_bytes(lzma.compress((scratch / "backup").read_bytes()))
    (folder / "expected.json").write_text(json.dumps({**expected, "tokens": {}, "history": {}}, indent=1) + "\n")
    return folder


if __name__ == "__main__":
    main(write_fixture, "tests.stored.write_recovered", __doc__)
