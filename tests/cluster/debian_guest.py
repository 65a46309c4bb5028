"""A QEMU guest with Debian, systemd, the QEMU guest agent and txvbcast's package.

The base system has this machine's release, so that a package from ``scripts/deb`` fits. It is built once with
mmdebstrap, and cached in ``$XDG_CACHE_HOME/txvbcast-tests``.
"""

import json
import os
import platform
import shutil
import socket
import subprocess
import tempfile
import time
import uuid
import zlib
from pathlib import Path
from typing import Any, Final, TextIO

from tests.blackbox import machine

PROGRAMS: Final = ("qemu-system-x86_64", "qemu-img", "mmdebstrap", "mke2fs", "unshare", "ip")
ADDRESS: Final = "192.0.2.1"
UUID: Final = "00000000-0000-4000-8000-000000000001"
#: Contains the VM generation ID. Debian's kernel has no vmclock, and sends no uevent when the ID changes.
GENERATION_FILE: Final = "/sys/firmware/qemu_fw_cfg/by_name/etc/vmgenid_guid/raw"
#: The limit for a boot or a command. The emulated CPU is about fifty times slower than the host's.
TIMEOUT_S: Final = 600

SHELL_PORT: Final = 1023
#: The package's interpreter, which is the guest's only one.
PYTHON: Final = "/usr/lib/txvbcast/bin/python3"
_PACKAGES: Final = "systemd-sysv,udev,kmod,qemu-guest-agent,adduser,tiny-initramfs,linux-image-cloud-amd64"
#: Without address randomization, QEMU can reuse the code that it has translated for an earlier process.
KERNEL_ARGUMENTS: Final = (
    "root=/dev/vda rw net.ifnames=0 console=ttyS0 quiet systemd.journald.forward_to_console=1 "
    "norandmaps mitigations=off no_timer_check cryptomgr.notests"
)
_FILES: Final = {
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost guest\n",
    "etc/resolv.conf": "",
    "etc/fstab": "/dev/vda / ext4 defaults 0 0\n",
    "etc/systemd/network/lan.network": (
        f"[Match]\nName=eth0\n[Network]\nAddress={ADDRESS}/24\nLinkLocalAddressing=no\nIPv6AcceptRA=no\n"
    ),
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultDeviceTimeoutSec=10min\n",
    # The administrator's shell. It is independent of the guest agent, which the set-up restarts.
    "etc/systemd/system/shell.socket": (
        f"[Socket]\nListenStream={SHELL_PORT}\nAccept=yes\n[Install]\nWantedBy=sockets.target\n"
    ),
    "etc/systemd/system/shell@.service": "[Service]\nUser=root\nExecStart=/bin/sh\nStandardInput=socket\n",
}

#: Installs the package outside the guest, where that takes seconds instead of minutes.
_INSTALL: Final = """\
unset TMPDIR  # the directory does not exist in the guest
cp "$2" "$1/txvbcast.deb"
chroot "$1" sh -ec '
    dpkg --install /txvbcast.deb; rm /txvbcast.deb
    systemctl enable systemd-networkd shell.socket; systemctl mask timers.target getty.target
    mktirfs -o /boot/tiny.img -m no -M no --include-modules=virtio_pci,virtio_blk $(ls /lib/modules)'
"""


def _run(*command: object) -> None:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"


def base_system(release: str, packages: str) -> Path:
    """Return the directory with a minimal Debian system, building it if it is not cached.

    :param packages: the packages to add, separated by commas.
    """
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "txvbcast-tests"
    cache.mkdir(parents=True, exist_ok=True)
    folder = cache / f"{release}-{zlib.crc32(packages.encode()):08x}"
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=cache) as work:
            options = ("--variant=apt", f"--include={packages}", "--dpkgopt=force-unsafe-io")
            _run("unshare", "--mount", "mmdebstrap", *options, release, f"{work}/root")
            os.rename(f"{work}/root", folder)
    return folder


def build_image(folder: Path, package: Path) -> None:
    """Write the kernel, initramfs and disk of a guest with ``package`` installed to ``folder``."""
    root = folder / "root"
    _run("cp", "--archive", base_system(platform.freedesktop_os_release()["VERSION_CODENAME"], _PACKAGES), root)
    for name, text in _FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).unlink(missing_ok=True)
        (root / name).write_text(text)
    _run(*machine.isolated("sh", "-ec", _INSTALL, "sh", str(root), str(package)))
    shutil.move(next(root.glob("boot/vmlinuz-*")), folder / "vmlinuz")
    shutil.move(root / "boot/tiny.img", folder / "initrd.img")
    _run("mke2fs", "-qF", "-t", "ext4", "-d", root, folder / "disk.img", "4G")
    shutil.rmtree(root)


def run_in_shell(link: socket.socket, script: str) -> str:
    """Run a script that must succeed on a new connection to the guest's shell. Close it, and return the output."""
    with link, link.makefile(errors="replace") as reply:
        link.sendall(f"(set -e; {script}) </dev/null 2>&1; printf '\\n%s' $?; exit\n".encode())
        output, _, status = reply.read().rpartition("\n")
    assert status == "0", f"{script}: exit status {status}: {output}"
    return output


class DebianGuest:
    """A running guest, whose only network interface is the existing device ``tap0``.

    :param folder: the result of :func:`build_image`. The guest's journal goes to ``console.log`` in it.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._name = f"txvbcast-guest-{os.getpid()}"
        self._channels: dict[str, TextIO] = {}
        self._generation = uuid.uuid4()
        _run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", "disk.img", folder / "overlay.qcow2")
        self._process = self._start()

    def _start(self, *options: str) -> subprocess.Popen[bytes]:
        command = [
            "qemu-system-x86_64", "-nodefaults", "-display", "none", "-m", "512", "-uuid", UUID,
            "-accel", "tcg", "-cpu", "Westmere",
            "-kernel", "vmlinuz", "-initrd", "initrd.img", "-append", KERNEL_ARGUMENTS,
            "-drive", "file=overlay.qcow2,format=qcow2,if=virtio,cache=unsafe", "-device", "virtio-rng-pci",
            "-netdev", "tap,id=net,ifname=tap0,script=no,downscript=no",
            "-device", "virtio-net-pci,netdev=net,romfile=",
            "-chardev", f"socket,id=agent,path={self._name}-agent,abstract=on,server=on,wait=off",
            "-device", "virtio-serial-pci", "-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
            "-chardev", f"socket,id=qmp,path={self._name}-qmp,abstract=on,server=on,wait=off",
            "-mon", "chardev=qmp,mode=control", "-device", f"vmgenid,guid={self._generation}",
            "-chardev", "file,id=console,path=console.log,append=on", "-serial", "chardev:console", *options,
        ]  # fmt: skip
        return subprocess.Popen(command, cwd=self._folder, stdin=subprocess.DEVNULL)

    def wait_for_boot(self) -> None:
        """Wait until the monitor, the guest agent and the shell respond."""
        self._open_channels()
        self.agent("guest-ping")
        self.run("true")

    def revert(self, snapshot: str, new_generation: bool) -> None:
        """Revert the disk and the memory to a VM snapshot. Only a new QEMU process has a new VM generation ID."""
        if not new_generation:
            self.monitor(f"loadvm {snapshot}")
            return
        self._generation = uuid.uuid4()
        self._replace_process("-loadvm", snapshot)

    def migrate(self) -> None:
        """Migrate the guest through a file to a new QEMU process with the same command line."""
        self.qmp("stop")  # the emulated guest's kernel has hung after a migration during which it ran
        self.qmp("migrate", {"uri": "exec:cat >migration"})
        while (status := self.qmp("query-migrate")["status"]) != "completed":
            assert status != "failed", "the migration has failed"
            time.sleep(0.2)
        self._replace_process("-incoming", "exec:cat migration; rm migration")
        while self.qmp("query-status")["status"] == "inmigrate":
            time.sleep(0.2)
        self.qmp("cont")
        self.run("true")

    def power_cycle(self) -> None:
        """Cut the power, and boot with the same VM generation ID."""
        self.run("sync")
        self._replace_process()
        self.run("true")

    def _replace_process(self, *options: str) -> None:
        self._process.terminate()
        self._process.wait()
        for channel in self._channels.values():
            channel.close()
        self._process = self._start(*options)
        self._open_channels()

    def _open_channels(self) -> None:
        for name in ("qmp", "agent"):
            with self._connect(socket.AF_UNIX, f"\0{self._name}-{name}") as link:
                self._channels[name] = link.makefile("rw")
        self.qmp("qmp_capabilities")

    def qmp(self, command: str, arguments: dict[str, Any] | None = None) -> Any:
        """Run a command of QEMU's monitor."""
        return self._request("qmp", command, arguments)

    def monitor(self, line: str) -> None:
        """Run a command of QEMU's human monitor that prints nothing if it succeeds, such as ``savevm NAME``."""
        output = self._request("qmp", "human-monitor-command", {"command-line": line})
        assert not output, f"{line}: {output}"

    def agent(self, command: str) -> Any:
        """Run a command of the guest agent."""
        return self._request("agent", command)

    def run(self, script: str) -> str:
        """Run a script as root, and return its output. The script must succeed."""
        return run_in_shell(self._connect(socket.AF_INET, (ADDRESS, SHELL_PORT)), script)

    def end(self) -> None:
        """Kill the guest, and delete its disk."""
        self._process.kill()
        self._process.wait()
        for name in ("disk.img", "overlay.qcow2"):
            (self._folder / name).unlink()

    def _connect(self, family: socket.AddressFamily, address: str | tuple[str, int]) -> socket.socket:
        until_s = time.monotonic() + TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < until_s:
            link = socket.socket(family)
            link.settimeout(TIMEOUT_S)
            if link.connect_ex(address) == 0:
                return link
            link.close()
            time.sleep(0.2)
        raise AssertionError(f"cannot connect to {address!r}; see {self._folder / 'console.log'}")

    def _request(self, name: str, command: str, arguments: dict[str, Any] | None = None) -> Any:
        channel = self._channels[name]
        print(json.dumps({"execute": command, "arguments": arguments or {}}), file=channel, flush=True)
        for response in map(json.loads, channel):  # the monitor also sends a greeting and events
            assert "error" not in response, f"{command}: {response['error']['desc']}"
            if "return" in response:
                return response["return"]
        raise AssertionError(f"{command}: QEMU has exited; see {self._folder / 'console.log'}")
