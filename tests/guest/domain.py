"""The Debian guest as a libvirt domain, and the operations that pause it or roll it back."""

import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from xml.sax.saxutils import escape, quoteattr

from tests.adapters.libvirt_daemons import libvirt
from tests.cluster.debian_guest import ADDRESS, KERNEL_ARGUMENTS, SHELL_PORT, TIMEOUT_S, UUID, run_in_shell
from tests.cluster.guest_backup import wait
from tests.guest.hosts import BRIDGE, Host

#: The length of each pause whose end an administrator chooses. It exceeds the lease's TTL.
PAUSE_S: Final = 15
#: The time for which the guest runs during a migration.
PRE_COPY_S: Final = 2

#: The name and the size of the file system that holds the guest's disk, with room for some VM snapshots.
_STORAGE: Final = "storage"
_STORAGE_BYTES: Final = 4 << 30
#: The time after which a guest that does not send its journal counts as hung.
_JOURNAL_TIMEOUT_S: Final = 60
#: The type ``qemu`` selects software emulation.
_XML: Final = """\
<domain type='qemu'>
  <name>guest</name> <uuid>{uuid}</uuid> <memory unit='MiB'>512</memory> <vcpu>1</vcpu> {genid}
  <os>
    <type arch='x86_64' machine='pc'>hvm</type>
    <kernel>{image}/vmlinuz</kernel> <initrd>{image}/initrd.img</initrd> <cmdline>{arguments}</cmdline>
  </os>
  <features><acpi/><apic/></features>
  <cpu mode='custom' check='none'><model>Westmere</model></cpu>
  <devices>
    <disk type='file'><driver type='qcow2' cache='unsafe'/><source file={disk}/><target dev='vda' bus='virtio'/></disk>
    <interface type='bridge'>
      <mac address='52:54:00:00:00:01'/><source bridge='{bridge}'/>
      <model type='virtio'/><driver name='qemu'/><rom enabled='no'/>
    </interface>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <serial type='file'><source path={console} append='on'/></serial>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <controller type='usb' model='none'/>
  </devices>
</domain>
"""


def mount_storage(directory: Path) -> None:
    """Mount the file system for the guest's disk. Only hosts that start afterwards can see it."""
    (directory / _STORAGE).mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={_STORAGE_BYTES}", "tmpfs", directory / _STORAGE], check=True)


class Guest:
    """A running guest, which moves between two hosts. Each of ``OPERATIONS`` returns once the guest runs again.

    :param image: the result of :func:`tests.cluster.debian_guest.build_image`, which stays unchanged.
    :param directory: the directory for the guest's logs, which was given to :func:`mount_storage`.
    """

    def __init__(self, image: Path, directory: Path, host: Host, other: Host) -> None:
        self._host, self._other = host, other
        self._journal = directory / "journal.log"
        self._storage, self._memory = directory / _STORAGE, directory / "memory"
        self._disk, self._newer_disk = self._storage / "overlay.qcow2", self._storage / "newer.qcow2"
        overlay = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", image / "disk.img", self._disk]
        subprocess.run(overlay, check=True)
        self._has_genid = False
        self._format_xml = partial(
            _XML.format,
            uuid=UUID,
            image=escape(str(image)),
            # The emulated serial port would take CPU time from the node whenever it logs.
            arguments=f"{KERNEL_ARGUMENTS} systemd.journald.forward_to_console=0",
            disk=quoteattr(str(self._disk)),
            bridge=BRIDGE,
            console=quoteattr(str(directory / "console.log")),
        )
        self._boot()

    @property
    def _xml(self) -> str:
        return self._format_xml(genid="<genid/>" if self._has_genid else "")

    @property
    def _domain(self) -> Any:
        return self._host.connection.lookupByUUIDString(UUID)

    def _boot(self) -> None:
        self._host.connection.defineXML(self._xml).create()

    def wait_for_boot(self) -> None:
        wait("the guest has booted", lambda: self.run("echo booted"))

    def run(self, script: str, timeout_s: float = TIMEOUT_S) -> str:
        """Run a script as root, and return its output. The script must succeed."""
        return run_in_shell(socket.create_connection((ADDRESS, SHELL_PORT), timeout_s), script)

    def end(self) -> None:
        """Copy the guest's journal if it still responds. Its disk ends with the mount namespace."""
        with suppress(OSError):
            self._journal.write_text(self.run("journalctl --output short-iso-precise", _JOURNAL_TIMEOUT_S))
        self._memory.unlink(missing_ok=True)

    def suspend(self) -> None:
        """Do as ``virsh suspend`` and ``virsh resume``."""
        self._domain.suspend()
        time.sleep(PAUSE_S)
        self._domain.resume()

    def save(self) -> None:
        """Do as ``virsh managedsave`` and ``virsh start``."""
        self._domain.managedSave()
        time.sleep(PAUSE_S)
        self._domain.create()

    def move(self) -> None:
        """Do as ``virsh save`` on one host and ``virsh restore`` on the other, and move the definition too."""
        self._domain.save(str(self._memory))
        self._domain.undefine()
        time.sleep(PAUSE_S)
        self._host, self._other = self._other, self._host
        self._host.connection.defineXML(self._xml)
        self._host.connection.restore(str(self._memory))

    def dump(self) -> None:
        """Do as ``virsh dump --memory-only --format kdump-zlib``."""
        compressed = libvirt.VIR_DOMAIN_CORE_DUMP_FORMAT_KDUMP_ZLIB
        self._domain.coreDumpWithFormat(str(self._memory), compressed, libvirt.VIR_DUMP_MEMORY_ONLY)

    def snapshot(self) -> None:
        """Take an internal VM snapshot with memory. It has no metadata, which would prevent a migration."""
        description = f"<domainsnapshot><name>{uuid.uuid4()}</name></domainsnapshot>"
        self._domain.snapshotCreateXML(description, libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA)

    def migrate(self) -> None:
        """Do as ``virsh migrate --live --timeout-suspend``, with a link that is slow until the downtime has been long.

        Under emulation, QEMU 7.2 can corrupt a guest that runs while much of its memory is copied.
        """
        domain = self._domain
        flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PERSIST_DEST | libvirt.VIR_MIGRATE_UNDEFINE_SOURCE
        flags |= libvirt.VIR_MIGRATE_UNSAFE  # libvirt cannot tell that the hosts share the disk
        parameters = {"migrate_uri": "tcp://192.0.2.2", "bandwidth": 1}  # MiB/s
        with ThreadPoolExecutor(1) as thread:
            migration = thread.submit(domain.migrate3, self._other.connection, parameters, flags)
            wait("the migration copies memory", lambda: migration.done() or domain.jobStats().get("memory_processed"))
            if not migration.done():
                time.sleep(PRE_COPY_S)
                domain.suspend()
                time.sleep(PAUSE_S)
                domain.migrateSetMaxSpeed(1024)
            migration.result()
        self._host, self._other = self._other, self._host

    @contextmanager
    def full_disk(self) -> Iterator[None]:
        """Let the guest fill the storage of its disk, so that libvirt pauses it. Then add space, and resume it."""
        self._resize_storage(shutil.disk_usage(self._storage).used + (4 << 20))
        self.run(f"systemd-run dd if=/dev/zero of=/root/{uuid.uuid4()} bs=1M count=32 oflag=direct")
        paused = [libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_IOERROR]
        wait("the guest is paused for an I/O error", lambda: self._domain.state() == paused)
        yield
        self._resize_storage(_STORAGE_BYTES)
        self._domain.resume()

    def _resize_storage(self, size_bytes: int) -> None:
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", self._storage], check=True)

    def set_genid(self, has_genid: bool) -> None:
        """Add or remove the domain's ``<genid/>``. A change takes a power cycle."""
        if has_genid != self._has_genid:
            self._has_genid = has_genid
            self.run("sync")
            self._domain.destroy()
            self._boot()
            self.wait_for_boot()

    def take_snapshot(self) -> None:
        """Do as ``virsh snapshot-create``, which includes the memory."""
        self._domain.snapshotCreateXML("<domainsnapshot/>")

    def back_up(self, quiesce: bool) -> None:
        """Do as ``virsh snapshot-create --disk-only``. The backup is the disk's file, which no longer changes."""
        disk = f"<disk name='vda'><source file={quoteattr(str(self._newer_disk))}/></disk>"
        flags = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
        flags |= libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_QUIESCE if quiesce else 0
        self.run("sync")
        self._domain.snapshotCreateXML(f"<domainsnapshot><disks>{disk}</disks></domainsnapshot>", flags)

    def halt(self) -> None:
        """Do as ``virsh suspend``, before :meth:`revert` or :meth:`restore`."""
        self._domain.suspend()

    def revert(self) -> None:
        """Do as ``virsh snapshot-revert`` with the result of :meth:`take_snapshot`."""
        snapshot = self._domain.snapshotCurrent()
        self._domain.revertToSnapshot(snapshot)
        snapshot.delete(libvirt.VIR_DOMAIN_SNAPSHOT_DELETE_METADATA_ONLY)  # deleting its data would pause the guest

    def restore(self) -> None:
        """Cut the power, and boot from the result of :meth:`back_up`. libvirt sees an ordinary start."""
        self._domain.destroy()
        self._newer_disk.unlink()
        self._boot()


OPERATIONS: Final[dict[str, Callable[[Guest], None]]] = {
    each.__name__: each for each in (Guest.suspend, Guest.save, Guest.move, Guest.dump, Guest.snapshot, Guest.migrate)
}
