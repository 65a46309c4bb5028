"""Two independent libvirt daemons with real QEMU, for testing migrations on one machine.

Each is an unprivileged session daemon with its own host UUID, and runs in its own namespaces. That gives it an empty
``/etc/libvirt`` for hooks, and makes all its guests exit with it.
"""

import functools
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs
from twisted.trial import unittest

from tests.blackbox import machine
from tests.net.samples import free_port
from tests.patience import WAIT_S

try:
    import libvirt
except ModuleNotFoundError:
    libvirt = None

POLL_INTERVAL_S = 0.02
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
VBCAST = str(Path(sys.executable).with_name("vbcast"))
#: A command prefix that creates new namespaces, in which the user is not root but has all capabilities.
UNSHARE = (
    "unshare", "--user", "--map-user=1000", "--map-group=1000", "--keep-caps",
    "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
)  # fmt: skip
DROP_CAPABILITIES = ("setpriv", "--inh-caps=-all", "--ambient-caps=-all")
EMPTY_HOOKS = "mount -t tmpfs tmpfs /etc/libvirt; mkdir -p /etc/libvirt/hooks/qemu.d"

GUEST = "guest1"
GUEST_UUID = "33333333-3333-4333-8333-333333333333"
_GUEST = """\
<domain type='qemu'>
  <name>{name}</name> <uuid>{uuid}</uuid>
  <memory unit='MiB'>{memory_mib}</memory> <maxMemory slots='4' unit='MiB'>{maximum_mib}</maxMemory>
  <vcpu current='1'>2</vcpu>
  <cpu><numa><cell id='0' cpus='0-1' memory='{memory_mib}' unit='MiB'/></numa></cpu>
  <os><type arch='x86_64' machine='pc'>hvm</type></os> <features><acpi/></features>
  <devices><memballoon model='virtio'/></devices>
</domain>
"""
DIMM = "<memory model='dimm'><target><size unit='MiB'>128</size><node>0</node></target></memory>"


def guest_xml(memory_mib: int = 64, name: str = GUEST, uuid: str = GUEST_UUID) -> str:
    """Return the XML of a guest without an operating system."""
    return _GUEST.format(name=name, uuid=uuid, memory_mib=memory_mib, maximum_mib=memory_mib + 1024)


def guest_processes(*arguments: str) -> list[int]:
    """Return the IDs of the QEMU processes that have all these arguments, such as a guest's UUID."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited meanwhile
            words = path.read_bytes().decode(errors="replace").split("\0")
            if "qemu-system" in words[0] and set(arguments) <= set(words):
                found.append(int(path.parent.name))
    return found


@functools.cache
def missing() -> str:
    """Return why the daemons cannot run on this machine, or an empty string if they can."""
    if libvirt is None:
        return "the Python module libvirt is not installed"
    for program in ("libvirtd", "qemu-system-x86_64", "setpriv", "unshare"):
        if shutil.which(program, path=PATH) is None:
            return f"{program} is not installed"
    if not Path("/etc/libvirt").is_dir():
        return "/etc/libvirt does not exist, so an empty directory cannot be mounted on it"
    return machine.failure((*UNSHARE, "sh", "-ec", f"{EMPTY_HOOKS}; exec {shlex.join(DROP_CAPABILITIES)} true"))


def require(reason: str) -> None:
    """Skip the test if ``reason`` is not empty."""
    if reason:
        raise unittest.SkipTest(reason)


@attrs.define(eq=False)
class Daemon:
    """A libvirt daemon's files and, while it runs, its process.

    :ivar hook: the path of its QEMU hook, which is installed if the file exists when the daemon starts.
    """

    directory: Path
    host: uuid.UUID = attrs.field(factory=uuid.uuid4)
    process: subprocess.Popen[bytes] | None = None

    @property
    def hook(self) -> Path:
        return self.directory / "hook"

    @property
    def socket(self) -> Path:
        return self.directory / "sock" / "libvirt-sock"

    @property
    def uri(self) -> str:
        return f"qemu+unix:///session?socket={self.socket}"

    def start(self) -> None:
        """Start the daemon, and wait until it accepts connections."""
        for name in ("run", "conf/libvirt", "cache", "data", "sock"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)
        (self.directory / "conf/libvirt/libvirtd.conf").write_text(
            f'unix_sock_dir = "{self.socket.parent}"\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n'
            f'host_uuid = "{self.host}"\nlog_outputs = "3:file:{self.directory}/libvirtd.log"\n'
        )
        (self.directory / "conf/libvirt/qemu.conf").write_text('stdio_handler = "file"\nsecurity_driver = "none"\n')
        self.socket.unlink(missing_ok=True)
        self.process = subprocess.Popen(
            [*UNSHARE, "sh", "-ec", self._script()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.wait("the daemon accepts connections", self._accepts_connections)

    def _script(self) -> str:
        subdirectories = {"HOME": "", "XDG_RUNTIME_DIR": "run", "XDG_CONFIG_HOME": "conf", "XDG_CACHE_HOME": "cache"}
        variables = [f"{name}={self.directory / subdirectory}" for name, subdirectory in subdirectories.items()]
        variables += [f"PATH={PATH}", f"XDG_DATA_HOME={self.directory / 'data'}"]
        configuration = str(self.directory / "conf/libvirt/libvirtd.conf")
        daemon = shlex.join(["env", "-i", *variables, *DROP_CAPABILITIES, "libvirtd", "-f", configuration])
        hook = shlex.quote(str(self.hook))
        install_hook = f"if [ -e {hook} ]; then cp {hook} /etc/libvirt/hooks/qemu.d/vbcast; fi"
        again = f"while rm {shlex.quote(str(self.directory / 'restart'))} 2>/dev/null; do {daemon}; done"
        return f"{EMPTY_HOOKS}; {install_hook}; {daemon}; {again}; exit $?"  # the shell stays as PID 1

    def restart(self) -> None:
        """Stop the daemon and start it again, once. Its guests keep running."""
        pid = self.pid
        (self.directory / "restart").touch()
        os.kill(pid, signal.SIGTERM)
        self.wait("the daemon has exited", lambda: not Path(f"/proc/{pid}").exists())
        self.wait("the daemon accepts connections", self._accepts_connections)

    def _accepts_connections(self) -> bool:
        if not self.socket.exists():
            return False
        with suppress(libvirt.libvirtError), self.connection():
            return True
        return False

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` is true.

        :raises TimeoutError: the timeout expired, or the daemon exited.
        """
        until_s = time.monotonic() + WAIT_S
        while not condition():
            if time.monotonic() > until_s or self.process is None or self.process.poll() is not None:
                raise TimeoutError(f"timed out waiting until {what}; see {self.directory}")
            time.sleep(POLL_INTERVAL_S)

    @contextmanager
    def connection(self) -> Iterator[Any]:
        """Open a blocking connection to the daemon."""
        connection = libvirt.open(self.uri)
        try:
            yield connection
        finally:
            connection.close()

    @property
    def pid(self) -> int:
        """The process ID of libvirtd itself."""
        return _first_child(self._init)

    @property
    def _init(self) -> int:
        """The ID of the init process of the daemon's PID namespace. Killing it kills all the others."""
        assert self.process is not None
        return _first_child(self.process.pid)

    def freeze(self) -> None:
        """Send SIGSTOP to the daemon. Its guests keep running."""
        os.kill(self.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the daemon after :meth:`freeze`."""
        os.kill(self.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill the daemon and its guests."""
        if self.process is not None:
            if self.process.poll() is None:
                os.kill(self._init, signal.SIGKILL)
            self.process.wait(WAIT_S)
            self.process = None


def _first_child(pid: int) -> int:
    """Return the ID of a process's oldest child. Later children of the init process may be guests."""
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


@contextmanager
def directory() -> Iterator[Path]:
    """Create a temporary directory whose path is short enough for UNIX sockets."""
    with tempfile.TemporaryDirectory(prefix="lv") as path:
        yield Path(path)


def migrate(source: Daemon, destination: Daemon, mib_per_s: int = 0) -> None:
    """Live-migrate the guest from one daemon to the other.

    :param mib_per_s: the bandwidth limit, or 0 for none.
    :raises libvirt.libvirtError: the migration failed.
    """
    parameters: dict[str, Any] = {"migrate_uri": f"tcp://127.0.0.1:{free_port()}"}
    if mib_per_s:
        parameters["bandwidth"] = mib_per_s
    flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
    with source.connection() as connection:
        connection.lookupByName(GUEST).migrateToURI3(destination.uri, parameters, flags)
