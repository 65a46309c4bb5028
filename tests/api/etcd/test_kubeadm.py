"""kubeadm's preflight check of an external etcd, against a node with TLS."""

import subprocess
from pathlib import Path

import yaml
from twisted.trial import unittest

from tests.api.etcd.servers import etcd_address
from tests.cluster.forked import ForkedCluster
from tests.tiers import extended
from tests.tools import tool


@extended
class KubeadmTests(unittest.SynchronousTestCase):
    def test_external_etcd_version_check_passes(self) -> None:
        """kubeadm runs all checks and reports every failure, so it does not matter that this machine fails others."""
        kubeadm, directory = tool("kubeadm"), Path(self.mktemp()).absolute()
        cluster = ForkedCluster(directory, nodes=1, tls=True)
        self.addCleanup(cluster.stop)
        cluster.start()
        files = {"caFile": "ca.pem", "certFile": "admin.pem", "keyFile": "admin-key.pem"}
        external = {key: str(directory / "certs" / name) for key, name in files.items()}
        version = subprocess.check_output([kubeadm, "version", "--output=short"], text=True).strip()
        config = directory / "kubeadm.yaml"
        documents = (
            {
                "kind": "InitConfiguration",
                "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
                # The defaults would make kubeadm resolve this machine's name and contact its container runtime.
                "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{directory}/none.sock"},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": version,  # otherwise kubeadm looks it up on the internet
                "etcd": {"external": {"endpoints": [f"https://{etcd_address(cluster[1])}"], **external}},
            },
        )
        config.write_text(yaml.safe_dump_all({"apiVersion": "kubeadm.k8s.io/v1beta4", **each} for each in documents))
        command = [kubeadm, "init", "phase", "preflight", "--dry-run", "--v=1", f"--config={config}"]
        command.append("--ignore-preflight-errors=IsPrivilegedUser")
        environment = {"PATH": "", "KUBEADM_INIT_DRYRUN_DIR": str(directory)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
        self.assertIn("validating the external etcd version", done.stderr)
        self.assertNotIn("ExternalEtcd", done.stdout + done.stderr)
