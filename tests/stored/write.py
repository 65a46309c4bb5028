"""Add the fixture of a release: ``python -m tests.stored.write RELEASE``.

RELEASE is a wheel, or a virtual environment in which one is installed. Only that release writes the data, and reports
its contents. The script needs ``unshare``, and root or user namespaces, to keep this machine's IDs out of the files.
"""

import argparse
import contextlib
import datetime
import json
import lzma
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from tests.patience import WAIT_S
from tests.stored.contents import (
    ACTIONS,
    COMPACTED_REVISION,
    DATA,
    DIRECTORY_MARK,
    FORGOTTEN_PUT,
    FORGOTTEN_RUN,
    FORGOTTEN_SETTLED_ID,
    HISTORY_CHANGES,
    LEASES,
    LOST_RUN,
    NODES,
    PASSWORD,
    REWRITTEN_KEY,
    SETTLED_ID,
    STAGES,
    UNTRIMMED_REVISION,
    WRITTEN_ONCE_KEY,
    Ports,
    add_sql_manager,
    all_logins,
    b64,
    certificate_names,
    install_plugin,
    named_put,
    numbered_put,
    overwrite_ids,
    read_contents,
    read_history,
    run_request,
)
from txvbcast.actions.state import RUNS_KEPT
from txvbcast.client.blocking import connect
from txvbcast.errors import Committed
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.runtime.machine_id import IDENTIFIER_PATHS
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import PutOp, TxnCommand, encode_command

#: The first feature level of a release that can store each kind of data.
FEATURE_LEVELS: Final = {
    "backup": 7,
    "etcd": 7,
    "members": 7,
    "snapshot": 7,
    "tls": 7,
    "users": 7,
    "actions": 10,
    "settlements": 16,
    "exact versions": 17,
    "fingerprints": 17,
    "forgotten runs": 17,
    "rewrites": 17,
    "snapshot trait": 17,
    "lost runs": 18,
    "numbered IDs": 18,
    "row IDs": 18,
    "withdrawals": 18,
}
#: The log records the members' addresses, so a fixture keeps its ports. They are below those of other local clusters.
FIRST_BASE_PORT: Final = 17_000
LEASE_TTL_S: Final = 365 * 86_400

_BATCH: Final = 1000
_DESCRIBE: Final = """
import importlib.metadata, importlib.util, json
try:
    from txvbcast.wire.messages import LEVEL
except ImportError:
    LEVEL = 1
print(json.dumps([importlib.metadata.version("txvbcast"), LEVEL, bool(importlib.util.find_spec("txvbcast.sql"))]))
"""
_MACHINE_ID: Final = "0123456789abcdef0123456789abcdef"
_WITH_MACHINE_ID: Final = (
    f'for path in {" ".join(IDENTIFIER_PATHS)}; do [ ! -e $path ] || mount --bind "$0" $path || exit; done; exec "$@"'
)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Poll a condition, which may fail while a node is unreachable."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting until {what}")


def extend_validity(certs: Path, pattern: str = "*.pem") -> None:
    """Sign each certificate again with other dates and no other change, so that no test depends on today's date."""
    key: Any = serialization.load_pem_private_key((certs / "ca-key.pem").read_bytes(), None)
    for path in certs.glob(pattern):
        if path.stem.endswith("-key"):
            continue
        (old,) = x509.load_pem_x509_certificates(path.read_bytes())
        dates = datetime.datetime(2000, 1, 1), datetime.datetime(2200, 1, 1)
        builder = x509.CertificateBuilder(
            old.issuer, old.subject, old.public_key(), old.serial_number, *dates, list(old.extensions)
        )
        path.write_bytes(builder.sign(key, old.signature_hash_algorithm).public_bytes(serialization.Encoding.PEM))


@attrs.define
class ReleasedCluster:
    """Three nodes of a release.

    :ivar programs: the directory of the release's commands.
    :ivar scratch: the parent of the cluster's directory, for the files that the fixture does not keep.
    :ivar features: the kinds of data that the release can store.
    """

    programs: Path
    scratch: Path
    ports: Ports
    features: list[str]
    tokens: dict[str, str] = attrs.Factory(dict)
    processes: dict[int, subprocess.Popen[bytes]] = attrs.Factory(dict)

    def vbcast(self, *words: object) -> None:
        subprocess.run([self.programs / "vbcast", *map(str, words)], check=True, stdout=subprocess.DEVNULL)

    def configure(self) -> None:
        """Run ``vbcast init``, and append settings to the files that it wrote."""
        directory, has_tls = self.ports.directory, "tls" in self.features
        insecure = () if has_tls else ("--insecure",)
        self.vbcast("init", directory, "--nodes", len(NODES), "--base-port", self.ports.base_port, *insecure)
        if has_tls:
            extend_validity(directory / "certs")
        # The late stage must fit between two snapshots, and has more entries at later levels.
        state_every = "256KiB" if "fingerprints" in self.features else "64KiB"
        for path in directory.glob("node?.yaml"):
            if "rewrites" in self.features:
                path.write_text(path.read_text().replace("\nkv:\n", f"\nkv:\n  history_changes: {HISTORY_CHANGES}\n"))
            with path.open("a") as config:
                config.write("\nheartbeat: {interval: 100ms, timeout: 3s}\n")
                config.write(f"state_every: {state_every}\n" if "snapshot" in self.features else "")
                config.write(ACTIONS if "actions" in self.features else "")
        if "sql" in self.features:
            add_sql_manager(directory)
            install_plugin(self.scratch)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start the nodes, and leave none behind. An error shows the ends of their logs."""
        try:
            self.start()
            yield
        except BaseException:
            for log in sorted(self.scratch.glob("node?.log")):
                sys.stderr.writelines([f"{log.name}:\n", *log.read_text().splitlines(keepends=True)[-10:]])
            raise
        finally:
            self.kill()

    def start(self) -> None:
        self.launch(*NODES)
        self.wait_ready()

    def launch(self, *node_ids: int) -> None:
        machine_id = self.scratch / "machine-id"
        machine_id.write_text(_MACHINE_ID)
        hiding = ["unshare", "--map-root-user", "--mount", "sh", "-c", _WITH_MACHINE_ID, machine_id]
        for node_id in node_ids:
            config = self.ports.directory / f"node{node_id}.yaml"
            command = [*hiding, self.programs / "twistd", "-n", "--pidfile=", "vbcast", "--config", config]
            with (self.scratch / f"node{node_id}.log").open("ab") as log:
                environment = {**os.environ, "PYTHONPATH": str(self.scratch)}
                self.processes[node_id] = subprocess.Popen(
                    command, stdout=log, stderr=log, cwd=self.scratch, env=environment
                )

    def wait_ready(self) -> None:
        wait_until("all nodes are ready", lambda: all(self.ports.request(k, "/readyz")[0] == 200 for k in NODES))
        self.wait_settled()

    def statuses(self) -> list[dict[str, Any]]:
        return [self.ports.call(node_id, "/v1/status") for node_id in NODES]

    def wait_settled(self) -> None:
        def is_settled() -> bool:
            statuses = self.statuses()
            seqs = {status[field] for status in statuses for field in ("applied", "committed")}
            standings = {member["standing"] for status in statuses for member in status["members"]}
            return len(seqs) == 1 and standings == {"normal"} and all(status["master"] == 1 for status in statuses)

        wait_until("all nodes are normal and have applied the same entries", is_settled)

    def put(self, node_id: int, key: str, value: bytes, mode: str = "broadcast") -> None:
        self.ports.call(node_id, f"/v1/kv/app/{key}?mode={mode}", value, "PUT")

    def submit_batch(self, payloads: list[bytes], request_ids: list[str] | None = None) -> None:
        """Commit key-value transactions in one batch, which only the native port can take."""
        credentials = ClientCredentials(cert=self.ports.directory / "certs" / "admin.pem")
        with connect(self.ports.address(1, 1), tls=credentials) as client:
            outcomes = client.submit_many("kv", payloads, timeout=WAIT_S, request_ids=request_ids)
        if failures := [each for each in outcomes if not isinstance(each, Committed)]:
            raise AssertionError(f"{len(failures)} transactions failed; the first with {failures[0]!r}")

    def run_action(self, request: dict[str, Any]) -> None:
        self.ports.call(2, "/v1/actions/greet/runs", request)
        path = f"/v1/runs/{request['id']}"
        wait_until("the run is applied", lambda: self.ports.call(2, path)["outcome"] == "applied")

    def write_forgotten(self) -> None:
        """Use IDs, and then so many others that only hashes remain. This would evict all earlier IDs too."""
        if "forgotten runs" in self.features:
            for run_id in FORGOTTEN_RUN, *(f"later-{number}" for number in range(RUNS_KEPT)):
                self.run_action(run_request(run_id))
        if "numbered IDs" in self.features:
            self.ports.call(1, "/v1/tx", numbered_put(FORGOTTEN_PUT))
        if "fingerprints" in self.features:
            self.ports.call(1, "/v1/tx", named_put(FORGOTTEN_PUT))
            self.ports.call(1, "/v1/settlements", {"request_id": FORGOTTEN_SETTLED_ID, "since": 1})
            for first in range(0, DEDUP_LIMITS.sessions, _BATCH):
                request_ids = [f"{number:05}" for number in range(first, first + _BATCH)]
                self.submit_batch([delete_payload("absent")] * _BATCH, request_ids)  # takes no revision

    def write_stage(self, stage: str) -> None:
        """Write each kind of data once."""
        call = self.ports.call
        self.put(1, f"{stage}/text", "größe".encode())
        self.put(2, f"{stage}/binary", bytes(range(0, 256, 15)), "2pc")
        self.put(3, f"{stage}/empty", b"", "3pc")
        self.put(1, f"{stage}/deleted", b"gone")
        call(2, f"/v1/kv/app/{stage}/deleted", method="DELETE")
        call(3, "/v1/tx", named_put(stage))
        if "numbered IDs" in self.features:
            call(2, "/v1/tx", numbered_put(stage))
        if "etcd" in self.features:
            call(1, "/v3/lease/grant", {"ID": LEASES[stage], "TTL": LEASE_TTL_S})
            call(2, "/v3/kv/put", {"key": b64(b"\xff\0" + stage.encode()), "value": b64("x"), "lease": LEASES[stage]})
        if "users" in self.features:
            call(1, "/v1/roles", {"name": stage, "allow": [{"right": "read", "prefix": f"app/{stage}/"}]})
            call(1, "/v1/users", {"name": stage, "roles": [stage], "password": PASSWORD})
            self.tokens[stage] = call(1, "/v1/tokens", {"user": stage})["token"]
        if "withdrawals" in self.features:
            self.replace_user(stage)
        if "actions" in self.features:
            self.run_action({"id": stage, "input": "hello", "args": {"name": stage}})
        if "exact versions" in self.features:
            self.submit_batch(
                [put_payload(f"app/{stage}/twice", value) for value in (b"1", b"2")], overwrite_ids(stage)
            )
        if "snapshot trait" in self.features:
            # The entry has the kind of the longer VM change, so only the trait shows the VM snapshot.
            changes = [
                call(2, "/v1/inactive", {"kind": kind, "expected_ms": expected_ms})
                for kind, expected_ms in (("freeze", 60_000), ("snapshot", 30_000))
            ]
            wait_until("the log has the trait", lambda: not call(2, "/v1/status")["vm_snapshot_pending"])
            for change in reversed(changes):
                call(2, f"/v1/inactive/{change['change_id']}", method="DELETE")
            self.wait_settled()
        if "sql" in self.features:
            # The deleted row leaves a hole in the row IDs, which a copy without them would close.
            payloads = ["gone bob", f"{stage} ann", "gone"] if "row IDs" in self.features else [f"{stage} ann"]
            for payload in payloads:
                call(3, "/v1/tx", {"rm": "seats", "payload": payload})

    def replace_user(self, stage: str) -> None:
        """Remove a user who has a certificate, and give the name to another one."""
        certs, user = self.ports.directory / "certs", f"eve-{stage}"
        for number, name in enumerate(certificate_names(stage)):
            if number:
                self.ports.call(1, f"/v1/users/{user}", method="DELETE")
            self.ports.call(1, "/v1/users", {"name": user, "roles": [stage]})
            self.vbcast("cert", "add-client", certs, user)
            for suffix in ".pem", "-key.pem":
                (certs / f"{user}{suffix}").rename(certs / f"{name}{suffix}")
            extend_validity(certs, f"{name}.pem")

    def lose_run(self) -> None:
        """Roll back the disk of node 3 to the time before a run that it has applied."""
        data_dir, image = self.ports.directory / "node3", self.scratch / "image"
        self.shut_down(3)
        shutil.copytree(data_dir, image)
        self.launch(3)
        self.wait_ready()
        self.run_action(run_request(LOST_RUN))
        self.shut_down(3)
        shutil.rmtree(data_dir)
        image.rename(data_dir)
        self.launch(3)
        self.wait_ready()
        wait_until("the run is lost", lambda: self.ports.call(1, f"/v1/runs/{LOST_RUN}")["outcome"] != "applied")

    def write_once(self) -> None:
        """Write the kinds of data that only the snapshot gets."""
        call = self.ports.call
        for number in range(2 * COMPACTED_REVISION):
            self.put(1 + number % 3, "counter", str(number).encode())
        if "etcd" in self.features:
            call(2, "/v3/kv/compaction", {"revision": COMPACTED_REVISION})
        if "rewrites" in self.features:
            twice = TxnCommand(tuple(PutOp(REWRITTEN_KEY.encode(), value) for value in (b"first", b"second")))
            self.submit_batch([encode_command(twice), put_payload(WRITTEN_ONCE_KEY, b"only")])
            for _ in range(0, UNTRIMMED_REVISION, 50):  # the history is trimmed by whole entries
                self.submit_batch([put_payload("app/counter", b"x")] * 50)
        if "users" in self.features:
            revoked = call(1, "/v1/tokens", {"user": STAGES[0]})
            call(1, f"/v1/tokens/{revoked['id']}", method="DELETE")
            self.tokens["revoked"] = revoked["token"]
        if "settlements" in self.features:
            call(1, "/v1/settlements", {"request_id": SETTLED_ID, "since": 1})
        change = call(2, "/v1/inactive", {"kind": "freeze", "expected_ms": 60_000})
        call(2, f"/v1/inactive/{change['change_id']}", method="DELETE")
        self.wait_settled()
        if "members" in self.features:
            call(1, "/v1/members", {"node_id": 9, "peer": self.ports.address(9, 0)})
            call(1, "/v1/members/9", method="DELETE")

    def compact(self) -> None:
        """Write until every node has just taken a snapshot of all earlier data, and has compacted its log."""
        applied = self.ports.call(1, "/v1/status")["applied"]
        early = self.ports.call(1, f"/v1/tx/order-{STAGES[0]}")["seq"]

        def is_compacted() -> bool:
            return all(each["state_on_disk"]["seq"] > applied and each["log_begin"] > early for each in self.statuses())

        def write_unless_compacted() -> bool:
            if is_compacted():
                return True
            for _ in range(4):
                self.put(1, "filler", b"x")
            return False

        wait_until("the log is compacted", write_unless_compacted)

    def record(self, read: Callable[[int], dict[str, Any]]) -> dict[str, Any]:
        """Return the result of ``read``, on which all nodes must agree."""
        self.wait_settled()
        first, *others = map(read, NODES)
        if any(other != first for other in others):
            raise AssertionError(f"the nodes disagree: {[first, *others]}")
        return first

    def contents(self) -> dict[str, Any]:
        return self.record(lambda node_id: read_contents(self.ports, node_id, self.features, all_logins(self.tokens)))

    def back_up(self, path: Path) -> None:
        admin = self.ports.directory / "certs" / "admin.pem"
        self.vbcast("--node", self.ports.address(1), "--cert", admin, "backup", path)

    def stop(self) -> None:
        """Stop each node in another way: 3 cleanly, 2 by a crash, and 1 cleanly but without a quorum."""
        for node_id, number in (3, signal.SIGTERM), (2, signal.SIGKILL), (1, signal.SIGTERM):
            self.processes[node_id].send_signal(number)
            self.processes[node_id].wait(WAIT_S)

    def shut_down(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.processes[node_id].send_signal(signal.SIGTERM)
            self.processes[node_id].wait(WAIT_S)

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def pack(directory: Path, archive: Path) -> None:
    """Pack a stopped cluster, without owners, times and its own path."""
    for config in directory.glob("node?.yaml"):
        config.write_text(config.read_text().replace(str(directory), DIRECTORY_MARK))
    for path in directory.rglob("*"):
        if path.is_file() and os.fsencode(directory.parent) in path.read_bytes():
            raise AssertionError(f"{path} contains the path of its directory")

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
        return member

    with tarfile.open(archive, "w:xz", preset=9) as tar:
        for path in sorted(directory.iterdir()):
            tar.add(path, path.name, filter=anonymous)


def describe(programs: Path) -> list[Any]:
    """Return the version and the feature level of the release in ``programs``, and whether it has SQL managers."""
    described = subprocess.run([programs / "python", "-I", "-c", _DESCRIBE], check=True, stdout=subprocess.PIPE)
    return json.loads(described.stdout)


def write_fixture(programs: Path, scratch: Path) -> Path:
    """Let the release in ``programs`` write a fixture, and return its folder."""
    version, level, has_sql = describe(programs)
    folder = DATA / f"level-{level:02}-{version}"
    if folder.exists():
        sys.exit(f"{folder} already exists")
    features = [name for name, first in FEATURE_LEVELS.items() if level >= first] + ["sql"] * has_sql
    ports = Ports(scratch / "cluster", FIRST_BASE_PORT + 100 * level)
    cluster = ReleasedCluster(programs, scratch, ports, features)
    expected = {"version": version, "level": level, "base_port": ports.base_port, "features": features}
    cluster.configure()
    with cluster.running():
        cluster.write_forgotten()
        cluster.write_stage(STAGES[0])
        cluster.write_once()
        if "snapshot" in features:
            cluster.compact()
        cluster.write_stage(STAGES[1])
        if "lost runs" in features:
            cluster.lose_run()
        if "backup" in features:
            expected["backup"] = cluster.contents()
            cluster.back_up(scratch / "backup")
        cluster.put(2, "last", b"not in the backup")
        expected["cluster"] = cluster.contents()
        expected["history"] = cluster.record(lambda node_id: read_history(ports, node_id, features))
        expected["tokens"] = cluster.tokens
        cluster.stop()
    folder.mkdir(parents=True)
    pack(ports.directory, folder / "cluster.tar.xz")
    if "backup" in features:
        (folder / "backup.xz").write_bytes(lzma.compress((scratch / "backup").read_bytes()))
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n")
    return folder


def main(write: Callable[[Path, Path], Path], module: str, description: str | None) -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("release", type=Path, help="a wheel, or a virtual environment in which one is installed")
    release = parser.parse_args().release.absolute()
    with tempfile.TemporaryDirectory() as scratch:
        if not release.is_dir():
            wheel, release = release, Path(scratch, "release")
            subprocess.run([sys.executable, "-m", "venv", release], check=True)
            subprocess.run([release / "bin" / "pip", "--quiet", "install", wheel], check=True)
        folder = write(release / "bin", Path(scratch))
    sys.stdout.write(f"wrote {folder}\n")


if __name__ == "__main__":
    main(write_fixture, "tests.stored.write", __doc__)
