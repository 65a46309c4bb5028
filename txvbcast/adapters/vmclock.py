"""Read ``/dev/vmclock0``, the memory page through which a hypervisor gives clock information to its guest.

The layout and the sequence count protocol follow the specification UAPI.13 (VMClock) and ``linux/vmclock-abi.h``. Where
the two differ (flag 8, offset 0x68), this module follows the header file.
"""

import mmap
import os
import stat
import struct
from typing import Final

import attrs

from txvbcast.adapters.polling import PlatformUnreachable

MAGIC: Final = 0x4B4C4356
VERSION: Final = 1
#: The flag that is set if the page has a ``vm_generation_counter``.
GENERATION_PRESENT: Final = 1 << 8
#: Minimum structure size, which includes the flags. A structure may still be too short for the generation counter.
SIZE_BYTES_MIN: Final = 0x20

#: The constant fields: magic, size, version, counter ID and time type.
_CONSTANT: Final = struct.Struct("<IIHBB")
_SEQ_COUNT: Final = struct.Struct("<I")
_SEQ_COUNT_AT: Final = 0x0C
#: The disruption marker and the flags.
_MARKER_AND_FLAGS: Final = struct.Struct("<QQ")
_MARKER_AT: Final = 0x10
_GENERATION: Final = struct.Struct("<Q")
_GENERATION_AT: Final = 0x68
_USED_BYTES: Final = 0x70

#: Number of attempts to get a consistent read. The hypervisor updates the page in well under a microsecond, and each
#: attempt takes a few microseconds.
_TRIES: Final = 100


@attrs.frozen
class VmclockReading:
    """A consistent reading of the vmclock page.

    :ivar disruption: a marker that changes when the VM is migrated or restored from a VM snapshot.
    :ivar generation: a counter that changes when the VM is restored from a VM snapshot, or None if not provided.
    """

    disruption: int
    generation: int | None


class VmclockPage:
    """A memory-mapped vmclock page whose header has been validated.

    :raises PlatformUnreachable: the path is unreadable or is not a vmclock.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._memory = _mapped(path)
        magic, size_bytes, version, _, _ = _CONSTANT.unpack_from(self._memory)
        if (magic, version) != (MAGIC, VERSION) or size_bytes < SIZE_BYTES_MIN:
            self.close()
            raise PlatformUnreachable(
                f"{path} is not a version {VERSION} vmclock: its header has magic {magic:#x}, "
                f"version {version}, size {size_bytes}"
            )
        self._has_generation = size_bytes >= _USED_BYTES

    def close(self) -> None:
        """Unmap the page."""
        self._memory.close()

    def read(self) -> VmclockReading:
        """Return the page's current values.

        :raises PlatformUnreachable: the hypervisor was updating the page during every attempt.
        """
        for _ in range(_TRIES):
            before = self._seq_count()
            used = self._memory[:_USED_BYTES]
            if not before & 1 and self._seq_count() == before:
                return self._reading(used)
        raise PlatformUnreachable(f"{self._path} cannot be read: the hypervisor has not finished updating it")

    def _seq_count(self) -> int:
        count: int = _SEQ_COUNT.unpack_from(self._memory, _SEQ_COUNT_AT)[0]
        return count

    def _reading(self, used: bytes) -> VmclockReading:
        disruption, flags = _MARKER_AND_FLAGS.unpack_from(used, _MARKER_AT)
        (generation,) = _GENERATION.unpack_from(used, _GENERATION_AT)
        return VmclockReading(disruption, generation if self._has_generation and flags & GENERATION_PRESENT else None)


def _mapped(path: str) -> mmap.mmap:
    """Map the vmclock page into memory.

    This avoids calling ``read()`` on the device, which can spin for 100 ms if the hypervisor hangs.
    """
    try:
        # Without O_NONBLOCK, opening a FIFO would block.
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise PlatformUnreachable(f"{path} cannot be opened: {error.strerror}") from error
    try:
        mode = os.fstat(file).st_mode
        if not (stat.S_ISCHR(mode) or stat.S_ISREG(mode)):
            raise PlatformUnreachable(f"{path} is neither a device nor a file")
        return mmap.mmap(file, mmap.PAGESIZE, flags=mmap.MAP_SHARED, prot=mmap.PROT_READ)
    except (OSError, ValueError) as error:  # ValueError: the file is shorter than a page
        raise PlatformUnreachable(f"{path} cannot be mapped into memory: {error}") from error
    finally:
        os.close(file)
