"""A disposable copy of this machine that runs its own systemd, under ``systemd-nspawn``."""

import os
import shutil
import subprocess
import time
import uuid
from pathlib import Path
from typing import Final

from tests import child_timeouts
from tests.blackbox import machine

#: The limit for a command or a wait. It is generous, because the machine may be busy.
TIMEOUT_S: Final = 200

#: Mounts the caller's cgroup on /run/cgroup. In a cgroup namespace, this cannot change the hierarchy's mount options.
_MOUNT_CGROUP: Final = (
    "mount -t tmpfs tmpfs /run; mkdir /run/cgroup; unshare --cgroup mount -t cgroup2 none /run/cgroup"
)

#: The root is an overlay whose changes are in memory. It has none of this machine's services, nor its identity.
_BOOT: Final = f"""\
{_MOUNT_CGROUP}
mkdir /run/cgroup/$1 /run/upper /run/work /run/root
echo $$ >/run/cgroup/$1/cgroup.procs
mount -t tmpfs tmpfs /sys/fs/cgroup
unshare --cgroup mount -t cgroup2 none /sys/fs/cgroup
mount -o remount,size=2g /run
mount -t overlay overlay -o lowerdir="$2",upperdir=/run/upper,workdir=/run/work /run/root
cd /run/root
rm -rf etc/systemd/system/* etc/fstab etc/machine-id etc/txvbcast var/lib/txvbcast var/lib/dbus/machine-id
rm -f usr/sbin/policy-rc.d  # container images use it to keep packages from starting services
touch etc/machine-id
for unit in getty.target timers.target ldconfig.service systemd-tmpfiles-setup.service systemd-journal-flush.service; do
    ln -s /dev/null etc/systemd/system/$unit
done
exec unshare --cgroup systemd-nspawn --quiet --directory=/run/root --machine=container --register=no --keep-unit \\
    --private-network --link-journal=no --resolv-conf=off --timezone=off --console=pipe \\
    --boot systemd.unit=multi-user.target
"""

#: Cgroups belong to no namespace, so they outlive the container. One can be removed once its processes have exited.
_REMOVE_CGROUP: Final = f"""\
{_MOUNT_CGROUP}
while [ -d /run/cgroup/$1 ]; do find /run/cgroup/$1 -depth -type d -delete || sleep 0.1; done
"""


def lack() -> str:
    """Return why this machine cannot run a container, or an empty string if it can."""
    if os.geteuid() != 0:
        return "only root can start a container"
    programs = ("systemd-nspawn", "/lib/systemd/systemd", "dbus-daemon", "unshare", "nsenter")
    missing = [name for name in programs if shutil.which(name) is None]
    return f"not installed: {', '.join(missing)}" if missing else ""


class Container:
    """A copy of this machine with its own files, processes, network and systemd.

    :param log: the file for the output of ``systemd-nspawn``.
    :param root: the root file system to copy instead of this machine's.
    """

    def __init__(self, log: Path, root: Path = Path("/")) -> None:
        self._log = log
        self._cgroup = f"txvbcast-test-{uuid.uuid4().hex}"
        self._init = 0
        with log.open("w") as output:
            command = machine.isolated("sh", "-ec", _BOOT, "sh", self._cgroup, str(root))
            self._outer = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def wait_for_boot(self) -> None:
        """Wait until systemd has started all services."""
        until_s = time.monotonic() + TIMEOUT_S
        while not self._init:
            assert self._outer.poll() is None and time.monotonic() < until_s, self._log.read_text()
            time.sleep(0.05)
            self._init = _find_systemd(self._outer.pid)
        self.wait("systemctl is-active multi-user.target")

    def command(self, script: str) -> list[str]:
        """Return the command line that runs a script as root in the container."""
        inside = (
            "nsenter",
            "--target",
            str(self._init),
            "--mount",
            "--net",
            "--pid",
            "--uts",
            "--ipc",
            "--root",
            "--wd",
        )
        return [*inside, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "bash", "-euc", script]

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = child_timeouts.run(self.command(script), TIMEOUT_S, text=True)
        assert done.returncode == 0, f"{script}: {done.returncode}\n{done.stdout}{done.stderr}\n{self._journal()}"
        return done.stdout + done.stderr

    def wait(self, script: str) -> None:
        """Repeat a script until it succeeds. This needs its own timeout, because trial's cannot interrupt it."""
        until_s = time.monotonic() + TIMEOUT_S
        while child_timeouts.run(self.command(script), TIMEOUT_S).returncode:
            assert time.monotonic() < until_s, f"{script}: still failing\n{self._journal()}"
            time.sleep(0.2)

    def copy_in(self, source: Path, target: str) -> None:
        """Copy a file of this machine into the container."""
        shutil.copy(source, f"/proc/{self._init}/root{target}")

    def in_network(self, *command: str) -> list[str]:
        """Return the command line that runs a program of this machine in the container's network."""
        return ["nsenter", "--target", str(self._init), "--net", *command]

    def plug_into(self, switch: Container, address: str) -> None:
        """Give this container an address in a /24 network, on a bridge in the network namespace of ``switch``."""
        port = f"port{self._init}"
        switch.run("ip link show switch || ip link add switch up type bridge")
        link = ("ip", "link", "add", port, "up", "master", "switch", "type", "veth", "peer", "name", "eth0")
        subprocess.run(switch.in_network(*link, "netns", str(self._init)), check=True)
        self.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up")

    def read(self, path: str) -> bytes:
        """Return the content of a file in the container."""
        return Path(f"/proc/{self._init}/root{path}").read_bytes()

    def end(self) -> None:
        """Kill all processes in the container, and remove its cgroups."""
        self._outer.kill()  # unshare ignores other signals
        self._outer.wait()
        done = child_timeouts.run(machine.isolated("sh", "-ec", _REMOVE_CGROUP, "sh", self._cgroup), TIMEOUT_S)
        assert done.returncode == 0, done.stderr

    def _journal(self) -> str:
        return str(child_timeouts.run(self.command("journalctl --lines 60"), TIMEOUT_S, text=True).stdout)


def _find_systemd(pid: int) -> int:
    """Return the first process named systemd among ``pid`` and its descendants, or 0 if there is none yet."""
    try:
        if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
            return pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has exited
        return 0
    return next(filter(None, (_find_systemd(int(child)) for child in children)), 0)
