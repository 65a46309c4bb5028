"""Faults that corrupt, empty or replace a data directory. The node must return with a new disk ID and equal data."""

import random
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Self

import attrs

from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import RECOVERY_S, Lab, LabNode, address, vbcast
from tests.blackbox.ports import eventually
from tests.blackbox.workloads.corruption import data_is_equal
from tests.blackbox.workloads.progress import await_commits
from txvbcast.admin_client.http_client import Api


def _read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _empty(directory: Path) -> None:
    """Delete the contents of a directory, which may be a mount point."""
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


class _DiskFault(SoleFault):
    """A node is killed, and restarted after its files have been changed."""

    def begin(self, lab: Lab) -> None:
        node = lab[self.nodes[0]]
        disk_id = node.await_status()["disk_id"]
        node.kill()
        self.damage(lab, node)
        await_commits(lab, f"without node {node.node_id}")
        node.start()
        lab.wait_healthy()
        if node.await_status()["disk_id"] == disk_id:
            raise Violation(f"node {node.node_id} votes again without having been re-admitted")
        eventually(lab, "a corruption check covers every node", partial(data_is_equal, node.api))

    def damage(self, lab: Lab, node: LabNode) -> None:
        """Change the files of the stopped node."""
        raise NotImplementedError


class LoseDisk(_DiskFault):
    """A node's data directory is emptied."""

    def damage(self, lab: Lab, node: LabNode) -> None:
        _empty(node.data_dir)


@attrs.define(eq=False)
class CorruptDisk(_DiskFault):
    """Some of a node's files are truncated. The node must set them aside and repair itself."""

    files: str

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), rng.choice(("log.sqlite*", "segments/*", "progress")))

    def damage(self, lab: Lab, node: LabNode) -> None:
        for path in node.data_dir.glob(self.files):
            with path.open("r+b") as file:
                file.truncate(10)

    def heal(self, lab: Lab) -> None:
        """Delete the files that the repair has set aside."""
        node = lab[self.nodes[0]]
        (folder,) = node.await_status()["disk"]["set_aside"]
        shutil.rmtree(folder["path"])
        node.excuse("corrupt")


@attrs.define(eq=False)
class RollBackDisk(_DiskFault):
    """A node's data directory is replaced by an earlier copy, which the operator may report."""

    is_reported: bool

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), rng.random() < 0.5)

    def damage(self, lab: Lab, node: LabNode) -> None:
        copy = shutil.copytree(node.data_dir, lab.directory / "copy")
        node.start()
        lab.wait_healthy()
        await_commits(lab, f"after the restart of node {node.node_id}")
        node.kill()
        _empty(node.data_dir)
        shutil.copytree(copy, node.data_dir, dirs_exist_ok=True)
        shutil.rmtree(copy)
        if self.is_reported:
            vbcast("new-disk", node.data_dir)


@attrs.define(eq=False)
class RevertDisk(_DiskFault):
    """A node's files are put back in place, as by a disk snapshot. Only its lost acknowledgements show that."""

    def damage(self, lab: Lab, node: LabNode) -> None:
        node.start()
        lab.wait_healthy()
        node.freeze()
        image = _read_files(node.data_dir)
        while image != (again := _read_files(node.data_dir)):  # a write in progress still completes
            image = again
        node.thaw()
        await_commits(lab, f"after the disk snapshot of node {node.node_id}")
        lab.wait_healthy()
        node.kill()
        for path in set(filter(Path.is_file, node.data_dir.rglob("*"))) - image.keys():
            path.unlink()
        for path, content in image.items():
            path.write_bytes(content)


class Diverge(_DiskFault):
    """A wiped node bootstraps a second cluster with the same ID. It must stop when it meets the first, and is wiped."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose the lowest node, which the others dial. A cluster of one node dials nobody."""
        return cls((min(node_ids),))

    def damage(self, lab: Lab, node: LabNode) -> None:
        k, usual = node.node_id, node.settings()
        _empty(node.data_dir)
        # Clients must not reach the second cluster, and at first its peers must not either.
        hidden = {port: f"{address(k)}:{7000 + number}" for number, port in enumerate(usual["listen"])}
        node.configure(
            cluster={"name": usual["cluster"]["name"], "id": usual["cluster"]["id"], "bootstrap_permit": False},
            listen=hidden,
            members=[{"id": k, "name": f"node{k}", "peer": hidden["peer"]}],
        )
        node.start()
        api = Api(f"https://{hidden['http']}", lab.credentials)
        eventually(lab, "the second cluster commits", partial(api.send, "PUT", "/v1/kv/diverged", body=b"x"))
        node.stop()
        node.configure(**{**usual, "listen": {**hidden, "peer": usual["listen"]["peer"]}})
        node.start()
        lab.wait(f"node {k} stops because its log has diverged", lambda: not node.runs, RECOVERY_S)
        node.reap()
        if not (node.data_dir / "condemned").exists():
            raise Violation(f"node {k} did not quarantine its diverged log")
        for each in lab.nodes.values():
            each.excuse("diverged")
        node.configure(**usual)
        _empty(node.data_dir)
