"""The ``cgroup`` adapter: detects when the cgroup of a container or VM is frozen.

In cgroup v2, ``cgroup.events`` has a line ``frozen 0`` or ``frozen 1``. The kernel signals a change with POLLPRI, which
Twisted's reactors ignore, together with POLLERR, which makes them close the file. So the adapter waits for POLLPRI in
its own epoll instance, and gives that instance's descriptor to the reactor. (inotify also reports changes, but not the
removal of the cgroup.)
"""

import errno
import glob
import os
import re
import select
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from twisted.internet.interfaces import IReadDescriptor
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import GuessingAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

#: Read size for ``cgroup.events``, which has two short lines.
_EVENTS_BYTES_MAX: Final = 4096
#: The timeout that ``Poller`` requires. Its value hardly matters, because a poll is a single file read.
_POLL_TIMEOUT_S: Final = 10.0

#: The directory in which systemd creates the cgroups of VMs.
MACHINES: Final = "/sys/fs/cgroup/machine.slice"
#: The cgroup name of a libvirt guest: driver, domain ID and guest name. systemd escapes a dash as \x2d.
_SCOPE: Final = re.compile(r"machine-(qemu|lxc)\\x2d(\d+)\\x2d.*\.scope")
#: Maximum number of cgroups listed in the error for an ambiguous match.
_NAMED_MAX: Final = 5
#: The length to which libvirt truncates a machine name.
_MACHINE_CHARS_MAX: Final = 64


def make(options: Mapping[str, object], context: AdapterContext) -> CgroupAdapter:
    """Create the adapter. The options are described in ``docs/adapters/cgroup.md``.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    guest = given.text_or_none("guest")
    path = given.text("path", None if guest is None else MACHINES)
    member = given.text("member", context.node_name)
    interval_s = given.duration_s("interval", "5s", least_s=0.1)
    given.finish()
    if not os.path.isabs(path):
        raise ValueError(f"path: expected an absolute path, such as /sys/fs/cgroup/machine.slice/guest, got {path}")
    if member not in context.members:
        raise ValueError(f"member: unknown member {member!r}; expected one of: {', '.join(context.members)}")
    own = own_cgroup(path) if guest is None else None
    if own is not None and own.is_relative_to(os.path.realpath(path)):
        raise ValueError(f"path: this node runs in {path}, so it cannot detect when that cgroup is frozen")
    return CgroupAdapter(path, guest, context.members[member], interval_s, context)


def own_cgroup(path: str) -> Path | None:
    """Return this process's cgroup in the hierarchy that contains ``path``, or None if it is unknown."""
    mount = Path(os.path.realpath(path))
    while not mount.is_mount():
        mount = mount.parent
    try:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:
        return None
    return next((mount / line.removeprefix("0::/") for line in lines if line.startswith("0::/")), None)


class CgroupGone(PlatformUnreachable):
    """The cgroup does not currently exist."""


def guest_group(folder: str, guest: str) -> str:
    """Return the cgroup path of a libvirt guest. The path contains a number that changes each time the guest starts.

    :param folder: the directory of the systemd slice.
    :raises PlatformUnreachable: no cgroup matches, or more than one does.
    """
    try:
        names = os.listdir(folder)
    except OSError as error:
        raise _unreachable(f"{folder} cannot be read", error) from error
    found = [f"{folder}/{name}" for name in names if _is_group_of(name, guest)]
    if not found:
        raise CgroupGone(f"{folder} has no cgroup for guest {guest!r}; it appears when libvirt starts the guest")
    return _only(found, f"matches guest {guest!r}")


def matching_group(pattern: str) -> str:
    """Return the path of the cgroup that matches ``pattern``, in which ``*`` is the only wildcard.

    :raises PlatformUnreachable: no cgroup matches, or more than one does.
    """
    literal = "*".join(glob.escape(part) for part in pattern.split("*"))
    found = [os.path.dirname(events) for events in glob.glob(f"{literal}/cgroup.events")]
    if not found:
        raise CgroupGone(f"no cgroup matches {pattern}; it appears when its container or VM starts")
    return _only(found, f"matches {pattern}")


def _only(groups: Sequence[str], what: str) -> str:
    if len(groups) > 1:
        raise PlatformUnreachable(f"more than one cgroup {what}: {', '.join(sorted(groups)[:_NAMED_MAX])}")
    return groups[0]


def _is_group_of(name: str, guest: str) -> bool:
    """Return whether ``name`` is a cgroup name that libvirt would give to ``guest``.

    libvirt removes all characters other than ASCII letters, digits, dots and dashes from the guest's name, and
    collapses consecutive dots and dashes into one character.
    """
    scope = _SCOPE.fullmatch(name)
    if scope is None:
        return False
    letters = re.sub(r"([.-])[.-]+", r"\1", re.sub(r"[^A-Za-z0-9.-]", "", guest)).lstrip(".-")
    machine = f"{scope[1]}-{scope[2]}-{letters}"[:_MACHINE_CHARS_MAX].rstrip(".-")
    escaped = machine.replace("-", r"\x2d")
    return name == f"machine-{escaped}.scope"


@implementer(IChangeAdapter)
class CgroupAdapter(GuessingAdapter):
    """An adapter that notifies the node when a cgroup is frozen or thawed.

    :param path: the cgroup's directory, which may contain ``*`` wildcards. If ``guest`` is set, the directory that
        contains the guest's cgroup.
    """

    kinds: tuple[str, ...] = ("freeze",)

    def __init__(self, path: str, guest: str | None, member: int, interval_s: float, context: AdapterContext) -> None:
        self._path = path
        self._guest = guest
        self._source_id = path if guest is None else guest
        self._member = None if member == context.node_id else member
        self._interval_s = interval_s
        self._reactor: Any = context.reactor
        self._events: _Events | None = None
        self._poller: Poller | None = None
        self._was_frozen = False

    def start(self, sink: IChangeSink) -> None:
        """Read the cgroup's state, and start watching it for changes."""
        self._sink = sink
        self._poller = Poller(self._reactor, self._poll, self._interval_s, _POLL_TIMEOUT_S, sink.lost)
        self._poller.start()

    def stop(self) -> None:
        """Stop watching the cgroup."""
        if self._poller is not None:
            self._poller.stop()
        self._close()

    async def _poll(self) -> None:
        """Reread the cgroup's state, in case a notification from the kernel was missed."""
        self._sink.connected(f"{self._read().path}/cgroup.events")

    def _on_change(self) -> None:
        try:
            self._read()
        except PlatformUnreachable as error:
            self._sink.lost(str(error))

    def _read(self) -> _Events:
        """Read ``cgroup.events``, opening it if necessary, and report a freeze or thaw to the node."""
        try:
            if self._events is None:
                self._events = _Events(self._group(), self._reactor, self._on_change)
            self._apply(self._events.frozen())
            return self._events
        except PlatformUnreachable as error:
            self._close()
            if isinstance(error, CgroupGone) and self._was_frozen:
                # The cgroup was removed while frozen, so its processes are gone and the freeze has failed.
                self._was_frozen = False
                self._sink.end(self._source_id, "failed")
            raise

    def _group(self) -> str:
        if self._guest is not None:
            return guest_group(self._path, self._guest)
        return matching_group(self._path) if "*" in self._path else self._path

    def _apply(self, frozen: bool) -> None:
        was_frozen, self._was_frozen = self._was_frozen, frozen
        if frozen and not was_frozen:
            self._sink.begin("freeze", {}, self._source_id, holdable=False, member=self._member)
        elif was_frozen and not frozen:
            self._sink.end(self._source_id, "done")

    def _close(self) -> None:
        if self._events is not None:
            self._events.close()
            self._events = None


@implementer(IReadDescriptor)
class _Events:
    """A reader that watches a cgroup's ``cgroup.events`` file until it is closed.

    :ivar path: the cgroup's directory.
    :raises PlatformUnreachable: the file cannot be opened or does not belong to a cgroup.
    """

    def __init__(self, path: str, reactor: Any, changed: Callable[[], None]) -> None:
        self.path = path
        self._reactor = reactor
        self._changed = changed
        self._file, self._epoll = _open_with_epoll(path)
        reactor.addReader(self)

    def close(self) -> None:
        """Stop watching the file and close it."""
        self._reactor.removeReader(self)
        if not self._epoll.closed:
            self._epoll.close()
            os.close(self._file)

    def frozen(self) -> bool:
        """Return whether the cgroup is frozen. Reading also rearms the change notification.

        :raises PlatformUnreachable: the cgroup is gone, or the file has no valid ``frozen`` line.
        """
        try:
            content = os.pread(self._file, _EVENTS_BYTES_MAX, 0)
        except OSError as error:
            raise _unreachable(f"{self.path}/cgroup.events cannot be read", error) from error
        words = content.split()
        state = dict(zip(words[::2], words[1::2], strict=False)).get(b"frozen")
        if state not in (b"0", b"1"):
            raise PlatformUnreachable(
                f"{self.path}/cgroup.events has no valid 'frozen' line; Linux 5.2 or later is required"
            )
        return state == b"1"

    def fileno(self) -> int:
        return -1 if self._epoll.closed else self._epoll.fileno()

    def logPrefix(self) -> str:
        return "cgroup"

    def connectionLost(self, reason: Failure) -> None:
        self.close()

    def doRead(self) -> None:
        self._changed()


def _open_with_epoll(path: str) -> tuple[int, select.epoll]:
    name = f"{path}/cgroup.events"
    try:
        file = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        if os.path.exists(f"{path}/freezer.state"):
            raise PlatformUnreachable(
                f"{path} is a cgroup v1 directory, which does not report freezes; use cgroup v2"
            ) from error
        raise _unreachable(f"{name} cannot be opened", error) from error
    epoll = select.epoll()
    try:
        epoll.register(file, select.EPOLLPRI)
    except OSError as error:  # regular files do not support epoll
        epoll.close()
        os.close(file)
        raise PlatformUnreachable(f"{name} is not a cgroup file") from error
    return file, epoll


def _unreachable(what: str, error: OSError) -> PlatformUnreachable:
    if error.errno in (errno.ENOENT, errno.ENODEV):
        return CgroupGone(f"{what}: the cgroup does not exist; it appears when its container or VM starts")
    return PlatformUnreachable(f"{what}: {error.strerror}")
