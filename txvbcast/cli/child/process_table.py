"""Read the state of the machine's processes, from /proc where it shows them."""

import os
import re
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

#: The highest value that Linux allows for ``kernel.pid_max``.
_PID_LIMIT_MAX: Final = 1 << 22


@attrs.frozen
class ProcessInfo:
    """The state of a process at one time.

    :ivar started: its start time in clock ticks, which distinguishes it from a later process with the same ID. It is 0
        for a process that /proc hides.
    :ivar has_exited: whether it is a zombie, and has no thread that still runs.
    :ivar name: the name of its program, or an empty string for a process that /proc hides.
    """

    pid: int
    parent: int
    group: int
    started: int = 0
    has_exited: bool = False
    name: str = ""

    @property
    def is_child(self) -> bool:
        """Whether the current process is its parent."""
        return self.parent == os.getpid()

    @property
    def accepts_signals(self) -> bool:
        """Whether the current process has the permission to signal it."""
        return not isinstance(_probe(self.pid), PermissionError)

    @property
    def is_sleep(self) -> bool:
        """Whether it runs the system's ``sleep``. A script of that name has its interpreter as the first argument."""
        if self.name != "sleep":
            return False
        program = os.path.basename(_read(f"/proc/{self.pid}/cmdline").partition("\0")[0])
        return program in ("sleep", "coreutils")  # some distributions build coreutils as one binary


def read_processes() -> list[ProcessInfo]:
    """Return every process that /proc shows. See proc_pid_stat(5) for the fields.

    Not every kernel has the files that list a process's children.
    """
    found = []
    for name in filter(str.isdecimal, os.listdir("/proc") if _has_own_proc() else ()):
        with suppress(OSError, ValueError, IndexError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            start, _, rest = file.read().rpartition(b")")
            fields, program = rest.split(), os.fsdecode(start.partition(b"(")[2])
            parent, group, threads, started = (int(fields[index]) for index in (1, 2, 17, 19))
            has_exited = fields[0] in (b"Z", b"X") and threads <= 1
            found.append(ProcessInfo(int(name), parent, group, started, has_exited, program))
    return found


def hides_processes() -> bool:
    """Return whether /proc is mounted so that it can hide processes, as by systemd's ``ProtectProc``."""
    mounts = re.findall(r"(?m)^\S+ /proc proc (\S+)", _read("/proc/self/mounts"))
    return not mounts or "hidepid=" in mounts[-1]


def read_child(pid: int) -> ProcessInfo | None:
    """Return the child of this process that has the ID ``pid``, if there is one. This does not need /proc."""
    try:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return ProcessInfo(pid, os.getpid(), os.getpgid(pid))
    except OSError:
        return None


def has_children() -> bool:
    """Return whether this process has any child. This does not need /proc."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def group_exists(group: int) -> bool:
    """Return whether a process group has a member, which may be a zombie."""
    return not isinstance(_probe(-group), ProcessLookupError)


def group_accepts_signals(group: int) -> bool:
    """Return whether a process group has a member that the current process has the permission to signal."""
    return _probe(-group) is None


def pid_limit() -> int:
    """Return the number at which process IDs wrap around."""
    return int(_read("/proc/sys/kernel/pid_max") or _PID_LIMIT_MAX)


def pids_assigned() -> int | None:
    """Return the number of process and thread IDs that were assigned since the boot, or None if that is unknown."""
    found = re.search(r"(?m)^processes ([1-9]\d*)$", _read("/proc/stat"))
    return int(found[1]) if found else None


def newest_pid() -> int:
    """Return the most recently assigned ID. Linux assigns those of processes and threads in one rising cycle."""
    thread = threading.Thread()
    thread.start()
    thread.join()
    assert thread.native_id is not None
    return thread.native_id


def _probe(target: int) -> OSError | None:
    """Return the error that a signal for ``target`` would cause. A negative number names a group."""
    try:
        os.kill(target, 0)
    except OSError as error:
        return error
    return None


def _has_own_proc() -> bool:
    """Return whether /proc shows this process's PID namespace. The IDs of another would name the wrong processes."""
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False


def _read(path: str) -> str:
    try:
        return Path(path).read_text("latin-1")
    except OSError:
        return ""
