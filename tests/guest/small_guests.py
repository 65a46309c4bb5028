"""Three small guests under two real libvirt daemons, and a cluster with a member for each.

The guests have no operating system. **Each member is a stand-in**: a plain process, which ``stand_in.py`` stops while
libvirt reports its guest as paused. Unlike a node in a guest, its clock and its kernel's TCP stack keep running.
"""

import json
import random
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import combinations
from typing import Any, Final
from xml.sax.saxutils import quoteattr

import attrs

from tests import ROOT
from tests.adapters.libvirt_daemons import Daemon, libvirt
from tests.net.samples import free_port
from tests.patience import WAIT_S

#: The guest of each node.
GUESTS: Final = {node: f"guest{node}" for node in (1, 2, 3)}

#: QEMU hardly needs to copy empty memory, so the loader fills some with a file.
_XML: Final = """\
<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name> <memory unit='MiB'>128</memory> <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <devices><controller type='usb' model='none'/><memballoon model='none'/></devices>
  <qemu:commandline><qemu:arg value='-device'/><qemu:arg value={loader}/></qemu:commandline>
</domain>
"""


@attrs.frozen
class Pause:
    """A guest's pause, in monotonic time."""

    guest: str
    began_s: float = attrs.field(converter=float)
    ended_s: float = attrs.field(converter=float)


def overlaps(pauses: Sequence[Pause]) -> list[tuple[Pause, Pause]]:
    """Return the pairs of pauses during which two guests were paused at once."""
    return [(a, b) for a, b in combinations(pauses, 2) if a.began_s < b.ended_s and b.began_s < a.ended_s]


class SmallGuests:
    """The running guests, which begin on ``source``.

    :param used_mib: the amount of each guest's memory that a migration must copy, at most 100.
    """

    def __init__(self, source: Daemon, destination: Daemon, used_mib: int) -> None:
        self.source, self.destination = source, destination
        self._ports = {node: free_port() for node in GUESTS}  # several threads must not call it at once
        contents = source.directory / "memory"
        contents.write_bytes(random.randbytes(used_mib << 20))
        loader = quoteattr(f"loader,file={contents},addr=0x1000000,force-raw=on")
        with source.connection() as connection:
            for name in GUESTS.values():
                connection.createXML(_XML.format(name=name, loader=loader))

    @contextmanager
    def stopping(self, pids: dict[int, int]) -> Iterator[list[Pause]]:
        """Stop each node's process while its guest is paused. The list gets the pauses when the block ends."""
        processes = json.dumps({GUESTS[node]: pid for node, pid in pids.items()})
        command = [sys.executable, "-m", "tests.guest.stand_in", processes, self.source.uri, self.destination.uri]
        pauses: list[Pause] = []
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout.readline() == "ready\n"
                yield pauses
            finally:
                process.kill()
            pauses += [Pause(*line.split()) for line in process.stdout]

    @contextmanager
    def domain(self, node: int) -> Iterator[Any]:
        """Look up a node's guest on the source."""
        with self.source.connection() as connection:
            yield connection.lookupByName(GUESTS[node])

    def migrate(self, node: int, mib_per_s: int, is_live: bool) -> None:
        """Do as ``virsh migrate --p2p``. Without ``is_live``, the guest is paused for the whole copy."""
        parameters = {"migrate_uri": f"tcp://127.0.0.1:{self._ports[node]}", "bandwidth": mib_per_s}
        flags = libvirt.VIR_MIGRATE_PEER2PEER | (libvirt.VIR_MIGRATE_LIVE if is_live else 0)
        with self.domain(node) as domain:
            domain.migrateToURI3(self.destination.uri, parameters, flags)

    @contextmanager
    def long_migration(self, node: int) -> Iterator[None]:
        """Live-migrate a guest so slowly that its memory is being copied throughout the block. Then let it finish."""
        with ThreadPoolExecutor(1) as thread, self.domain(node) as domain:
            migration = thread.submit(self.migrate, node, 1, is_live=True)
            self.source.wait("it copies memory", lambda: migration.done() or domain.jobStats().get("memory_processed"))
            try:
                yield
                assert not migration.done(), f"the migration has ended too early: {migration.exception()}"
            finally:
                if not migration.done():
                    domain.migrateSetMaxSpeed(1024)
            migration.result(WAIT_S)

    def arrived(self) -> list[str]:
        """Return the names of the guests that run on the destination."""
        with self.destination.connection() as connection:
            return sorted(each.name() for each in connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_RUNNING))
