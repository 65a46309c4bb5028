"""Run the manual's commands for set-up, membership and restoring on hosts that share nothing but a network.

Each host has its own network, mount and PID namespaces, and the Debian package's directories, user and unit.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.api.etcd.dbfile.samples import database, put, sealed
from tests.blackbox import machine
from tests.docs.pages import DOCS, blocks
from tests.tiers import extended, thorough
from tests.tools import tool
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.cli.hosts.host import PACKAGE_DATA, PACKAGE_HOME, PACKAGE_UNIT, PACKAGE_USER
from txvbcast.cli.platform.machine import AGENT_PORT
from txvbcast.deploy.unit import package_unit, service_units

BIN = Path(sys.executable).parent
UNIT = package_unit(BIN / "twistd", PACKAGE_HOME, PACKAGE_USER)

#: Gives a host private copies of the system directories, and installs what the package would.
INSTALL = f"""\
mount -t tmpfs tmpfs /run
for path in /etc /var/lib /lib/systemd; do
  mkdir -p /run/upper$path /run/work$path
  mount -t overlay overlay -o lowerdir=$path,upperdir=/run/upper$path,workdir=/run/work$path $path
done
mkdir -p /run/systemd/system /run/bin /run/home {PACKAGE_UNIT.parent}
for path in {PACKAGE_HOME} {PACKAGE_DATA}; do mkdir -p $path; mount -t tmpfs -o mode=755 tmpfs $path; done
getent passwd {PACKAGE_USER} >/dev/null || useradd --system --user-group --no-log-init {PACKAGE_USER}
chown {PACKAGE_USER}: {PACKAGE_DATA}; chmod 700 {PACKAGE_DATA}
printf %s "$UNIT" >{PACKAGE_UNIT}
printf '#!/bin/sh\\nexec {sys.executable} -I {Path(__file__).with_name("fake_systemctl.py")} "$@"' >/run/bin/systemctl
chmod 755 /run/bin/systemctl
mkdir -p /run/machine/dev/virtio-ports; touch /run/machine{AGENT_PORT}
install -D /dev/null /run/machine/usr/sbin/qemu-ga
"""


class Namespaces:
    """A set of namespaces in which commands can run.

    :ivar pid: the ID of its first process.
    """

    def __init__(self, setup: str) -> None:
        command = machine.isolated("sh", "-ec", f"{setup}\nip link set lo up; echo ready; exec sleep infinity")
        self._outer = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env={**os.environ, "UNIT": UNIT}
        )
        assert self._outer.stdout is not None
        line = self._outer.stdout.readline()
        assert line == "ready\n", line + self._outer.stdout.read()
        (self.pid,) = Path(f"/proc/{self._outer.pid}/task/{self._outer.pid}/children").read_text().split()

    def attempt(self, script: str, kinds: tuple[str, ...] = ("--net", "--mount", "--pid")) -> Any:
        """Run a script with a umask that would hide files from the service's user."""
        environment = {"PATH": f"/run/bin:{BIN}:/usr/sbin:/usr/bin:/sbin:/bin", "PYTHONPATH": str(ROOT)}
        environment["VBCAST_ROOT"] = "/run/machine"
        command = ["nsenter", "--target", self.pid, *kinds, "sh", "-ec", f"umask 077; {script}"]
        return child_timeouts.run(command, 150, text=True, env=environment)

    def read(self, pattern: str) -> str:
        """Return the contents of the files under ``/run`` that match a pattern."""
        return "".join(path.read_text() for path in Path(f"/proc/{self.pid}/root/run").glob(pattern))

    def end(self) -> None:
        """Kill all processes."""
        self._outer.kill()  # unshare ignores other signals
        self._outer.communicate()


def require_namespaces() -> None:
    """Skip the test if this machine cannot run hosts."""
    missing = "only root can run nodes as another user" if os.geteuid() else ""
    if missing := missing or machine.failure(machine.isolated("sh", "-ec", INSTALL), {"UNIT": UNIT}):
        raise unittest.SkipTest(missing)


@extended
class TakeoverTests(unittest.SynchronousTestCase):
    def test_service_can_read_the_copies_of_certificates_that_only_root_can_read(self) -> None:
        """kubeadm's files, addresses and ports are the default ones."""
        require_namespaces()
        kubeadm, etcdctl = tool("kubeadm"), tool("etcdctl")
        snapshot = Path(self.mktemp()).absolute()
        snapshot.write_bytes(sealed(database({buckets.KEYS: [put(2, b"key", b"kept")]})))
        host = Namespaces(f"{INSTALL}ip address add 192.0.2.1/32 dev lo")
        self.addCleanup(host.end)
        done = host.attempt(f"""cd /run/home; cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: 192.0.2.1}}
nodeRegistration: {{name: host1, criSocket: "unix:///run/none.sock"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
encryptionAlgorithm: ECDSA-P256
kubernetesVersion: $({kubeadm} version --output=short)
END
            for phase in "certs all" "etcd local"; do {kubeadm} init phase $phase --config kubeadm.yaml; done
            cd /etc/kubernetes
            vbcast restore {snapshot} --host 192.0.2.1 --from-etcd manifests/etcd.yaml --admit-certificates
            {etcdctl} --endpoints https://127.0.0.1:2379 --dial-timeout 60s --command-timeout 60s get key \\
              --cacert pki/etcd/ca.crt --cert pki/apiserver-etcd-client.crt --key pki/apiserver-etcd-client.key
            vbcast cert import-etcd manifests/etcd.yaml
            stat -c '%a %U:%G' {PACKAGE_HOME}/certs/etcd/server-key.pem""")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr + host.read("*.log"))
        self.assertIn("\nkey\nkept\n", done.stdout)
        self.assertEqual(done.stdout.splitlines()[-1], f"640 root:{PACKAGE_USER}")


@extended
class HostTests(unittest.TestCase):
    timeout = 600

    def setUp(self) -> None:
        require_namespaces()
        switch = Namespaces("ip link add switch type bridge; ip link set switch up")
        self.addCleanup(switch.end)
        self.hosts: dict[int, Namespaces] = {}
        for k in (1, 2, 3, 4):
            host = self.hosts[k] = Namespaces(INSTALL)
            self.addCleanup(host.end)
            cable = f"ip link add v{k} type veth peer name eth0 netns {host.pid}; ip link set v{k} master switch up"
            self.assertEqual(switch.attempt(cable, ("--net",)).stderr, "")
            self.on(k, f"ip address add 192.0.2.{k}/24 dev eth0; ip link set eth0 up")
        pages = "getting-started.md", "operations/membership.md", "operations/backup-restore.md"
        self.steps = (block for page in pages for block in blocks((DOCS / page).read_text(), "console"))

    def logs(self) -> str:
        return "".join(f"\n--- host {k} ---\n{host.read('*.log')[-3000:]}" for k, host in self.hosts.items())

    def on(self, k: int, script: str) -> str:
        """Run a script that must succeed on a host, and return its stdout."""
        done = self.hosts[k].attempt(f"cd /run/home; {script}")
        if done.returncode:
            self.fail(f"host{k}# {script}\n{done.stdout}{done.stderr}{self.logs()}")
        return str(done.stdout)

    def follow_page(self) -> str:
        """Run the page's next block of commands, each on the host that its prompt names. Return the last output."""
        token = output = ""
        for line in next(self.steps).splitlines():
            k, command = re.findall(r"\Ahost(\d)# (.*)\Z", line)[0]
            output = self.on(int(k), command.replace("TOKEN", token))
            if command == "vbcast members invite":
                (token,) = output.splitlines()
        return output

    def wait(self, condition: Callable[[], object]) -> None:
        until_s = time.monotonic() + 90
        while not condition():
            if time.monotonic() > until_s:
                self.fail(self.on(1, "vbcast status") + self.logs())
            time.sleep(0.2)

    def wait_for_voters(self, peers: dict[int, str]) -> None:
        """Wait until exactly these nodes are members, each a normal voter at the given host and the default port."""
        wanted = [(node_id, f"{host}:8410", "normal", True) for node_id, host in peers.items()]

        def is_settled() -> bool:
            status = json.loads(self.on(1, "vbcast status --json"))
            found = [(each["node_id"], each["peer"], each["standing"], each["voter"]) for each in status["members"]]
            return found == wanted and status["quorum"]["ok"] and status["security"]["mode"] == "tls"

        self.wait(is_settled)

    def read_as_client(self, host: str) -> str:
        """Read a key with the first certificate of the user admin, through a client that checks host names."""
        request = f"""if 1:
            import ssl, urllib.request
            context = ssl.create_default_context(cafile="ca.pem")
            context.load_cert_chain("admin.pem", "admin-key.pem")
            print(urllib.request.urlopen("https://{host}:8412/v1/kv/greeting", context=context).read().decode())"""
        return self.on(1, f"{sys.executable} -I -c '{request}'").strip()

    @thorough
    def test_cluster_is_created_changed_moved_and_restored_without_copying_a_file(self) -> None:
        self.follow_page()
        self.assertEqual(self.follow_page().strip(), "hello")
        self.wait_for_voters({k: f"192.0.2.{k}" for k in (1, 2, 3)})
        # The hook runs as root, without an environment, and the node as the service's user.
        self.on(2, "for step in freeze thaw; do env -i /run/machine/etc/qemu/fsfreeze-hook.d/txvbcast $step; done")
        backups = json.loads(self.on(2, "vbcast platform --json"))["pauses"][0]
        self.assertEqual((backups["announced"], bool(backups["last"])), ("yes", True))
        self.wait_for_voters({k: f"192.0.2.{k}" for k in (1, 2, 3)})
        self.on(1, f"cp {PACKAGE_HOME}/certs/ca.pem {PACKAGE_HOME}/certs/admin*.pem .")
        self.assertEqual(self.read_as_client("192.0.2.3"), "hello")
        self.assertEqual(
            self.on(2, f"cd {PACKAGE_HOME}; stat -c '%n %U:%G %a' certs/* {PACKAGE_DATA}/*").splitlines(),
            [
                "certs/ca.pem root:root 644",
                "certs/node2-key.pem root:txvbcast 640",
                "certs/node2.pem root:root 644",
                "/var/lib/txvbcast/node2 txvbcast:txvbcast 700",
            ],
        )

        self.follow_page()
        self.wait_for_voters({k: f"192.0.2.{k}" for k in (1, 2, 4)})
        self.wait(lambda: self.hosts[3].read("node3.status"))
        self.assertIn(f"\nRestartPreventExitStatus={self.hosts[3].read('node3.status')}", UNIT)

        for k in (1, 2, 4):
            self.on(k, f"ip address flush dev eth0; ip address add 198.51.100.{k}/24 dev eth0")
        self.follow_page()
        self.wait_for_voters({k: f"198.51.100.{k}" for k in (1, 2, 4)})
        self.follow_page()
        self.assertEqual([self.read_as_client(f"198.51.100.{k}") for k in (1, 2, 4)], ["hello"] * 3)

        self.follow_page()
        self.assertIn("txvbcast-backup.timer", next(self.steps))  # tests.test_debian_hosts runs it under systemd
        self.on(1, "vbcast kv put greeting overwritten")
        self.follow_page()
        self.wait_for_voters({1: "198.51.100.1", 5: "198.51.100.2", 6: "198.51.100.4"})
        self.assertEqual(self.read_as_client("198.51.100.4"), "hello")
        self.assertEqual(self.on(1, f"find {PACKAGE_DATA}/node1 ! -user {PACKAGE_USER}"), "")
        self.assertEqual(list(self.steps), [])

    def test_timer_renews_the_certificate_that_the_packaged_node_cannot_write(self) -> None:
        def security() -> Any:
            return json.loads(self.on(1, "vbcast status --json"))["security"]

        self.on(1, "vbcast create --host 192.0.2.1")
        age = f"""if 1:
            import datetime, pathlib
            from txvbcast.security.cert_dir import CertDirectory
            long_ago = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=729)
            CertDirectory(pathlib.Path("{PACKAGE_HOME}/certs")).renew("node1", long_ago)"""
        self.on(1, f"{sys.executable} -c '{age}'")
        self.wait(lambda: "cannot write to" in self.hosts[1].read("node1.log"))

        (timer,) = re.findall(r"(?m)^Wants=.* (\S+)@%i\.timer$", UNIT)
        units = service_units(Path("/usr/bin"), PACKAGE_HOME, Path("/var/lib/txvbcast"), PACKAGE_USER)
        self.assertIn(f"{timer}@.timer", units)
        (command,) = re.findall("(?m)^ExecStart=/usr/bin/(.*)$", units[f"{timer}@.service"])
        self.assertIn("Renewed", self.on(1, command.replace("%i", "node1")))
        self.wait(lambda: (found := security())["valid_ms"] > 700 * 86_400_000 and not found["problems"])
