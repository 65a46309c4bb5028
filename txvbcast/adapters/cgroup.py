"""Hears from the kernel that a container, or the virtual machine in a control group, is frozen.

The file ``cgroup.events`` of a version 2 group has a line ``frozen 0`` or ``frozen 1``.  The kernel tells of
a change by POLLPRI, which Twisted's reactors do not listen to, and with it POLLERR, for which they would
close the file.  But an epoll that waits for POLLPRI is itself a file that becomes readable: that is what is
given to the reactor.  (inotify tells of changes too, but not of the group's removal.)
"""

from __future__ import annotations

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
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

#: The file has two lines of some ten bytes.
_EVENTS_BYTES_MAX: Final = 4096
#: A round of looking is one read; the poller wants a bound.
_ROUND_S_MAX: Final = 10.0

#: Where systemd has the groups of virtual machines.
MACHINES: Final = "/sys/fs/cgroup/machine.slice"
#: The group of a guest of libvirt's: the driver, the number of the start, the name.  systemd writes a dash as \x2d.
_SCOPE: Final = re.compile(r"machine-(qemu|lxc)\\x2d(\d+)\\x2d.*\.scope")
#: So many groups are named where one is expected.
_NAMED_MAX: Final = 5
#: A machine's name is cut there.
_MACHINE_CHARS_MAX: Final = 64


def make(options: Mapping[str, object], surroundings: AdapterContext) -> CgroupAdapter:
    """The adapter with these options, see ``docs/adapters/cgroup.md``.

    :raises ValueError: an option.
    """
    given = AdapterOptions(options)
    guest = given.text_or_none("guest")
    path = given.text("path", None if guest is None else MACHINES)
    member = given.text("member", surroundings.node_name)
    interval_s = given.duration_s("interval", "5s", least_s=0.1)
    given.finish()
    if not os.path.isabs(path):
        raise ValueError(f"path: expected an absolute path, such as /sys/fs/cgroup/machine.slice/guest, got {path}")
    if member not in surroundings.members:
        raise ValueError(f"member: there is no {member!r}; expected one of: {', '.join(surroundings.members)}")
    own = own_cgroup(path) if guest is None else None
    if own is not None and own.is_relative_to(os.path.realpath(path)):
        raise ValueError(f"path: this node itself is in {path}, and cannot see anything while that is frozen")
    return CgroupAdapter(path, guest, surroundings.members[member], interval_s, surroundings)


def own_cgroup(path: str) -> Path | None:
    """Where this process is, in the hierarchy that ``path`` is in; None if that cannot be told."""
    mount = Path(os.path.realpath(path))
    while not mount.is_mount():
        mount = mount.parent
    try:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:
        return None
    return next((mount / line.removeprefix("0::/") for line in lines if line.startswith("0::/")), None)


class CgroupGone(PlatformUnreachable):
    """There is no such group now."""


def guest_group(folder: str, guest: str) -> str:
    """The group of a guest of libvirt's; its name has a number that is another one after each start.

    :param folder: that of systemd's slice.
    :raises PlatformUnreachable: there is none now, or more than one.
    """
    try:
        names = os.listdir(folder)
    except OSError as error:
        raise _unreachable(f"{folder} cannot be read", error) from error
    found = [f"{folder}/{name}" for name in names if _is_group_of(name, guest)]
    if not found:
        raise CgroupGone(f"{folder} has no group of a guest {guest!r} now; it comes when libvirt starts the guest")
    return _only(found, f"may be of guest {guest!r}")


def matching_group(pattern: str) -> str:
    """The group whose path has something else in the place of each ``*``.

    :raises PlatformUnreachable: there is none now, or more than one.
    """
    literal = "*".join(glob.escape(part) for part in pattern.split("*"))
    found = [os.path.dirname(events) for events in glob.glob(f"{literal}/cgroup.events")]
    if not found:
        raise CgroupGone(f"there is no control group {pattern} now; it comes with its container or virtual machine")
    return _only(found, f"is like {pattern}")


def _only(groups: Sequence[str], what: str) -> str:
    """:raises PlatformUnreachable: it is not the only one."""
    if len(groups) > 1:
        raise PlatformUnreachable(f"more than one control group {what}: {', '.join(sorted(groups)[:_NAMED_MAX])}")
    return groups[0]


def _is_group_of(name: str, guest: str) -> bool:
    """Whether libvirt gives a group this name for a guest.

    Of the guest's name it takes ASCII letters and digits, and the first of the dots and dashes between them.
    """
    scope = _SCOPE.fullmatch(name)
    if scope is None:
        return False
    letters = re.sub(r"([.-])[.-]+", r"\1", re.sub(r"[^A-Za-z0-9.-]", "", guest)).lstrip(".-")
    machine = f"{scope[1]}-{scope[2]}-{letters}"[:_MACHINE_CHARS_MAX].rstrip(".-")
    escaped = machine.replace("-", r"\x2d")
    return name == f"machine-{escaped}.scope"


@implementer(IChangeAdapter)
class CgroupAdapter:
    """Tells of one group.

    :param path: the group's folder, perhaps with ``*`` for what changes; with ``guest`` that in which its group is.
    """

    kinds: tuple[str, ...] = ("freeze",)

    def __init__(
        self, path: str, guest: str | None, member: int, interval_s: float, surroundings: AdapterContext
    ) -> None:
        self._path = path
        self._guest = guest
        self._source_id = path if guest is None else guest
        self._member = None if member == surroundings.node_id else member
        self._interval_s = interval_s
        self._reactor: Any = surroundings.reactor
        self._events: _Events | None = None
        self._poller: Poller | None = None
        self._was_frozen = False

    def start(self, sink: IChangeSink) -> None:
        """Look at the group, and then at each of its changes."""
        self._sink = sink
        self._poller = Poller(self._reactor, self._look, self._interval_s, _ROUND_S_MAX, sink.lost)
        self._poller.start()

    def stop(self) -> None:
        """Look no more."""
        if self._poller is not None:
            self._poller.stop()
        self._close()

    async def _look(self) -> None:
        """The kernel says when the file changes, so this is for what was missed."""
        self._sink.connected(f"{self._read().path}/cgroup.events")

    def _on_change(self) -> None:
        try:
            self._read()
        except PlatformUnreachable as error:
            self._sink.lost(str(error))

    def _read(self) -> _Events:
        """Open the file if need be, and do as it says."""
        try:
            if self._events is None:
                self._events = _Events(self._group(), self._reactor, self._on_change)
            self._apply(self._events.frozen())
            return self._events
        except PlatformUnreachable as error:
            self._close()
            if isinstance(error, CgroupGone) and self._was_frozen:
                # Who was frozen there is not there any more: the freeze has ended, and not well.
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
    """The file ``cgroup.events`` of a group, until it is closed.

    :ivar path: the group's folder.
    :raises PlatformUnreachable: it cannot be opened, or is none.
    """

    def __init__(self, path: str, reactor: Any, changed: Callable[[], None]) -> None:
        self.path = path
        self._reactor = reactor
        self._changed = changed
        self._file, self._epoll = _watched(path)
        reactor.addReader(self)

    def close(self) -> None:
        """Watch it no more."""
        self._reactor.removeReader(self)
        if not self._epoll.closed:
            self._epoll.close()
            os.close(self._file)

    def frozen(self) -> bool:
        """Whether the group is frozen; waits for the next change from now on.

        :raises PlatformUnreachable: the group is gone, or the file says something else.
        """
        try:
            content = os.pread(self._file, _EVENTS_BYTES_MAX, 0)
        except OSError as error:
            raise _unreachable(f"{self.path}/cgroup.events cannot be read", error) from error
        words = content.split()
        state = dict(zip(words[::2], words[1::2], strict=False)).get(b"frozen")
        if state not in (b"0", b"1"):
            raise PlatformUnreachable(f"{self.path}/cgroup.events says nothing of 'frozen'; it takes Linux 5.2")
        return state == b"1"

    def fileno(self) -> int:
        """For the reactor."""
        return -1 if self._epoll.closed else self._epoll.fileno()

    def logPrefix(self) -> str:
        """For the reactor's log."""
        return "cgroup"

    def connectionLost(self, reason: Failure) -> None:
        """The reactor stops."""
        self.close()

    def doRead(self) -> None:
        """It has changed."""
        self._changed()


def _watched(path: str) -> tuple[int, select.epoll]:
    name = f"{path}/cgroup.events"
    try:
        file = os.open(name, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        if os.path.exists(f"{path}/freezer.state"):
            raise PlatformUnreachable(
                f"{path} is a control group of version 1, which tells nobody that it is frozen"
            ) from error
        raise _unreachable(f"{name} cannot be opened", error) from error
    epoll = select.epoll()
    try:
        epoll.register(file, select.EPOLLPRI)
    except OSError as error:  # a file of a disk has no events
        epoll.close()
        os.close(file)
        raise PlatformUnreachable(f"{name} is not a file of a control group") from error
    return file, epoll


def _unreachable(what: str, error: OSError) -> PlatformUnreachable:
    if error.errno in (errno.ENOENT, errno.ENODEV):
        return CgroupGone(f"{what}: there is no such group now; it comes with its container or virtual machine")
    return PlatformUnreachable(f"{what}: {error.strerror}")
