"""Persist the VM generation that a node last saw, to detect after a restart that its VM was restored or cloned.

The VM generation is a value that the hypervisor changes whenever it restores a VM from a saved state.

The record holds the vmclock's generation counter, and a SHA-256 hash of each generation file. If it is corrupt, the
node rewrites it and keeps its vote.
"""

import os
import stat
from pathlib import Path
from typing import Final

import attrs
import msgspec

from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.runtime.files import replace_file

#: Maximum number of bytes read from a generation file. The node's own record is smaller than this.
FILE_BYTES_MAX: Final = 1 << 16


class CorruptRecord(Exception):
    """The generation record exists but is unreadable or corrupt. The message gives the reason."""


@attrs.frozen
class MachineIdentity:
    """The content of the file that records the last seen VM generation, stored as JSON.

    :ivar generations: the generation last read from each source (the vmclock device or a generation file), by path.
    :ivar changed: a description of a detected generation change, or an empty string. Only earlier txvbcast versions set
        this field; they stopped the node permanently after such a change.
    """

    generations: dict[str, str] = attrs.field(factory=dict)
    changed: str = ""


@attrs.define(eq=False)
class GenerationRecord:
    """The file that stores the last seen VM generation. It is replaced atomically and durably.

    :ivar path: the file's path.
    :ivar seen: the current content, which may not have been written yet.
    :ivar saved: whether ``seen`` has been written.
    """

    path: Path
    seen: MachineIdentity = attrs.field(factory=MachineIdentity)
    saved: bool = True

    def load(self) -> None:
        """Load the record from disk, if it exists.

        :raises CorruptRecord: the file is unreadable, or was not written by :meth:`save`.
        """
        try:
            content = read_file(str(self.path))
        except FileNotFoundError:
            return
        except PlatformUnreachable as error:
            raise CorruptRecord(str(error)) from error
        try:
            self.seen = msgspec.json.decode(content, type=MachineIdentity)
        except msgspec.MsgspecError as error:
            raise CorruptRecord(f"{self.path} is corrupt: {error}") from error

    def note(self, seen: MachineIdentity) -> None:
        """Update the record in memory. Call :meth:`save` to write it to disk."""
        self.seen = seen
        self.saved = False

    def save(self) -> None:
        """Write the record to disk and sync it.

        :raises PlatformUnreachable: the write failed. ``saved`` is then left unchanged.
        """
        try:
            replace_file(self.path, msgspec.json.encode(self.seen), 0o666)
        except OSError as error:
            raise PlatformUnreachable(f"{self.path} cannot be written: {error.strerror}") from error
        self.saved = True


def read_file(path: str) -> bytes:
    """Return the first :data:`FILE_BYTES_MAX` bytes of a regular file.

    :raises FileNotFoundError: the file does not exist.
    :raises PlatformUnreachable: the file is unreadable or is not a regular file.
    """
    try:
        # Without O_NONBLOCK, opening a FIFO or reading a terminal would block.
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise PlatformUnreachable(f"{path} cannot be opened: {error.strerror}") from error
    try:
        if not stat.S_ISREG(os.fstat(file).st_mode):
            raise PlatformUnreachable(f"{path} is not a file")
        return os.read(file, FILE_BYTES_MAX)
    except OSError as error:
        raise PlatformUnreachable(f"{path} cannot be read: {error.strerror}") from error
    finally:
        os.close(file)
