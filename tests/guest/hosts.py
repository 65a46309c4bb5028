"""Hypervisors on one machine: libvirt system daemons, each with its own files and host name, and their watchers.

The session daemons of ``tests/adapters/libvirt_daemons.py`` have no read-only socket, and cannot attach a guest to a
bridge. Nothing here stops a daemon or a guest: they end with the caller's PID namespace.
"""

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.adapters.libvirt_daemons import PATH, VBCAST, libvirt
from tests.cluster.guest_backup import wait
from tests.patience import WAIT_S

BRIDGE: Final = "br0"
AS_NOBODY: Final = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")

#: libvirt finds bridges in /sys, which must therefore belong to this network namespace. It gets no cgroups and no KVM.
_MACHINE: Final = f"""\
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
[ ! -e /dev/kvm ] || mount --bind /dev/null /dev/kvm
ip link set lo up
ip link add {BRIDGE} address 02:00:00:00:00:02 up type bridge
ip address add 192.0.2.2/24 dev {BRIDGE}
ip address add 192.0.2.3/24 dev {BRIDGE}
"""

#: The QEMU driver does not start without Debian's accounts for it, even if it runs the guests as root.
_DAEMON: Final = """\
hostname "$1"
mount --bind "$2/etc" /etc/libvirt
mount --bind "$2/log" /var/log
for directory in /run /var/lib /var/cache; do mount -t tmpfs -o mode=755 tmpfs $directory; done
{ cat /etc/passwd; echo libvirt-qemu:x:64055:64055::/:/bin/false; } >/run/passwd
{ cat /etc/group; echo libvirt-qemu:x:64055:; echo kvm:x:64056:; } >/run/group
echo "127.0.0.1 localhost $1" >/run/hosts
for file in passwd group hosts; do mount --bind /run/$file /etc/$file; done
touch "$2/isolated"
exec libvirtd
"""

_QEMU_CONF: Final = """\
user = "root"
group = "root"
dynamic_ownership = 0
remember_owner = 0
security_driver = "none"
stdio_handler = "file"
cgroup_controllers = []
namespaces = []
"""


def prepare_machine() -> None:
    """Create the bridge, with the addresses of nodes 2 and 3. Call this only in new namespaces."""
    subprocess.run(["sh", "-ec", _MACHINE], check=True)


class Host:
    """A running libvirt daemon.

    :param directory: a new directory for its configuration and logs, whose name becomes the host name.
    :ivar connection: an administrator's connection to the daemon.
    """

    def __init__(self, directory: Path) -> None:
        self.name = directory.name
        self._directory = directory
        for name in ("etc", "log"):
            (directory / name).mkdir(parents=True)
        (directory / "etc/qemu.conf").write_text(_QEMU_CONF)
        (directory / "etc/libvirtd.conf").write_text(
            f'auth_unix_rw = "none"\nauth_unix_ro = "none"\nunix_sock_rw_perms = "0700"\nhost_uuid = "{uuid.uuid4()}"\n'
        )
        command = ["unshare", "--mount", "--uts", "sh", "-ec", _DAEMON, "sh", self.name, str(directory)]
        with (directory / "libvirtd.log").open("w") as log:
            self._daemon = subprocess.Popen(command, env={"PATH": PATH}, stdout=log, stderr=log)
        self._run_directory = Path(f"/proc/{self._daemon.pid}/root/run")
        socket = self._run_directory / "libvirt/libvirt-sock"
        # Until the daemon has its own /run, that path leads to the socket of this machine's libvirt.
        wait(f"{self.name} listens", lambda: (directory / "isolated").exists() and socket.exists(), WAIT_S)
        self.connection: Any = libvirt.open(f"qemu+unix:///system?socket={socket}")

    @contextmanager
    def watcher(self, nodes: str, ca: str, token: str, pair: str) -> Iterator[None]:
        """Run ``vbcast watch libvirt`` on this host, as a user who can open only the read-only socket.

        :param ca: the cluster's CA certificate, in PEM format.
        :param pair: the argument ``GUEST=MEMBER``.
        """
        (self._run_directory / "ca.pem").write_text(ca)
        (self._run_directory / "ca.pem").chmod(0o644)
        on_host = ("nsenter", f"--target={self._daemon.pid}", "--mount", "--uts")
        command = [*on_host, *AS_NOBODY, VBCAST, "--node", nodes, "watch", "libvirt", pair]
        environment = {"PATH": PATH, "VBCAST_CA": "/run/ca.pem", "VBCAST_TOKEN": token}
        path = self._directory / "watcher.log"
        with path.open("a") as log:
            earlier_bytes = log.tell()
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

        def is_watching() -> bool:
            assert process.poll() is None, f"the watcher on {self.name} has exited: {path.read_text()}"
            return b"connected to libvirt" in path.read_bytes()[earlier_bytes:]

        try:
            wait(f"the watcher on {self.name} is connected", is_watching, WAIT_S)
            yield
            assert is_watching()
        finally:
            process.terminate()
        assert process.wait(WAIT_S) == 0, f"the watcher on {self.name} did not stop cleanly: {path.read_text()}"
