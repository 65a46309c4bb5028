"""A control-plane host on a loopback address, with the certificates and static pod manifests that kubeadm writes."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from tests.api.etcd.dbfile.servers import TIMEOUT_S, run
from tests.cluster.running import set_long_heartbeat_timeout
from tests.net.samples import free_port
from tests.tools import tool

TOKEN = "token-of-the-test"


class KubeadmHost:
    """One host's files and processes. All hosts share 127.0.0.1, so each has its own ports.

    :ivar folder: stands for ``/etc/kubernetes``.
    :ivar home: stands for ``/etc/txvbcast``.
    :ivar programs: the pods that this host runs if their manifests are in place.
    """

    def __init__(self, parent: Path, number: int, programs: tuple[str, ...]) -> None:
        self.name, self.address, self.programs = f"host{number}", f"127.0.0.1{number}", programs
        self.folder = parent / self.name
        self.home, self.data_dir = self.folder / "txvbcast", self.folder / "etcd"
        self.client_port, self.peer_port, self.metrics_port, self.api_port = (free_port() for _ in range(4))
        self.peer_url = f"https://{self.address}:{self.peer_port}"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def provision(self, hosts: list[KubeadmHost]) -> None:
        """Run kubeadm to write the certificates, with the first host's etcd CA, and the manifests."""
        for name in ("pki/etcd", "manifests"):
            (self.folder / name).mkdir(parents=True)
        if self is not hosts[0]:
            for name in ("ca.crt", "ca.key"):
                shutil.copy(hosts[0].folder / "pki/etcd" / name, self.folder / "pki/etcd")
        (self.folder / "tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
        config = self.folder / "kubeadm.yaml"
        config.write_text(
            yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4", **d} for d in self._config(hosts))
        )
        # Only a dry run can write manifests elsewhere than to /etc.
        environment = {"KUBEADM_INIT_DRYRUN_DIR": str(self.folder / "manifests")}
        for phase in ("certs all", "etcd local --dry-run", "control-plane apiserver --dry-run"):
            command = [tool("kubeadm"), "init", "phase", *phase.split(), f"--config={config}"]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
            assert done.returncode == 0, done.stderr

    def _config(self, hosts: list[KubeadmHost]) -> list[dict[str, Any]]:
        """Return kubeadm's configuration. It rejects loopback addresses, so flags override its own."""
        own, local = (f"https://{host}:{self.client_port}" for host in (self.address, "127.0.0.1"))
        etcd = {
            "listen-client-urls": f"{local},{own}",
            "advertise-client-urls": own,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": ",".join(f"{host.name}={host.peer_url}" for host in hosts),
            "listen-metrics-urls": f"http://127.0.0.1:{self.metrics_port}",
            "unsafe-no-fsync": "true",
            "election-timeout": "5000",  # a leader change on a busy machine would fail the API server's requests
        }
        api = {
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "etcd-servers": local,
            "token-auth-file": str(self.folder / "tokens.csv"),
            "watch-cache-sizes": "configmaps#0",
        }
        etcd_args, api_args = ([{"name": name, "value": value} for name, value in each.items()] for each in (etcd, api))
        member = {
            "imageTag": f"{run('etcd', '--version').split()[2]}-0",  # the names of some flags depend on it
            "dataDir": str(self.data_dir),
            "serverCertSANs": [self.address],
            "peerCertSANs": [self.address],
            "extraArgs": etcd_args,
        }
        return [
            {
                "kind": "InitConfiguration",
                "localAPIEndpoint": {"advertiseAddress": "192.0.2.1", "bindPort": self.api_port},
                "nodeRegistration": {"name": self.name, "criSocket": f"unix://{self.folder}/none.sock"},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": run("kubeadm", "version", "--output=short").strip(),
                "certificatesDir": str(self.folder / "pki"),
                "encryptionAlgorithm": "ECDSA-P256",
                "etcd": {"local": member},
                "apiServer": {"certSANs": ["127.0.0.1"], "extraArgs": api_args},
            },
        ]

    def supervise(self) -> None:
        """Do the work of the kubelet and of systemd: run exactly the pods and the node whose files are in place.

        A pod that has exited is started again. The API server exits if it cannot reach its store for 20 seconds.
        """
        for program in self.programs:
            manifest = self.folder / "manifests" / f"{program}.yaml"
            if not manifest.exists():
                self.stop(program)
            elif program not in self._processes or self._processes[program].poll() is not None:
                (container,) = yaml.safe_load(manifest.read_text())["spec"]["containers"]
                self._start(program, [tool(program), *container["command"][1:]])
        for config in self.home.glob("node*.yaml"):
            if "node" not in self._processes:
                set_long_heartbeat_timeout([config])
                self._start("node", [sys.executable, "-m", "twisted", "vbcast", "--config", str(config)])

    def _start(self, name: str, command: list[str]) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, *names: str) -> None:
        """Kill the named processes, or all."""
        for name in names or list(self._processes):
            if process := self._processes.pop(name, None):
                process.kill()
                process.wait()

    def logs(self) -> str:
        """Return the end of each process's log."""
        return "".join(f"\n--- {path} ---\n{path.read_text()[-1500:]}" for path in self.folder.glob("*.log"))
