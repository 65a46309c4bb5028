"""The Debian guest as a libvirt domain, and the operations that pause it."""

from __future__ import annotations

import socket
import subprocess
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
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

#: The time after which a guest that does not send its journal counts as hung.
_JOURNAL_TIMEOUT_S: Final = 60
#: The type ``qemu`` selects software emulation.
_XML: Final = """\
<domain type='qemu'>
  <name>guest</name> <uuid>{uuid}</uuid> <memory unit='MiB'>512</memory> <vcpu>1</vcpu>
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


class Guest:
    """A running guest, which moves between two hosts. Each operation returns once the guest runs again.

    :param image: the result of :func:`tests.cluster.debian_guest.build_image`, which stays unchanged.
    :param directory: the directory for the guest's disk and logs.
    """

    def __init__(self, image: Path, directory: Path, host: Host, other: Host) -> None:
        self._host, self._other = host, other
        self._journal = directory / "journal.log"
        self._disk, self._memory = directory / "overlay.qcow2", directory / "memory"
        overlay = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", image / "disk.img", self._disk]
        subprocess.run(overlay, check=True)
        self._xml = _XML.format(
            uuid=UUID,
            image=escape(str(image)),
            # The emulated serial port would take CPU time from the node whenever it logs.
            arguments=f"{KERNEL_ARGUMENTS} systemd.journald.forward_to_console=0",
            disk=quoteattr(str(self._disk)),
            bridge=BRIDGE,
            console=quoteattr(str(directory / "console.log")),
        )
        host.connection.defineXML(self._xml).create()

    @property
    def _domain(self) -> Any:
        return self._host.connection.lookupByUUIDString(UUID)

    def wait_for_boot(self) -> None:
        wait("the guest has booted", lambda: self.run("echo booted"))

    def run(self, script: str, timeout_s: float = TIMEOUT_S) -> str:
        """Run a script as root, and return its output. The script must succeed."""
        return run_in_shell(socket.create_connection((ADDRESS, SHELL_PORT), timeout_s), script)

    def end(self) -> None:
        """Copy the guest's journal if it still responds, and delete its disk."""
        with suppress(OSError):
            self._journal.write_text(self.run("journalctl --output short-iso-precise", _JOURNAL_TIMEOUT_S))
        self._disk.unlink()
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


OPERATIONS: Final[dict[str, Callable[[Guest], None]]] = {
    each.__name__: each for each in (Guest.suspend, Guest.save, Guest.move, Guest.dump, Guest.snapshot, Guest.migrate)
}
