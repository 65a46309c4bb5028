"""Let root write in other users' directories without being redirected by their symbolic links.

A link is controlled by its owner and by the owner of its directory. Root follows it only to a place where these users
can write. A path is resolved one component at a time and then used through a descriptor, so that replacing a component
after the check has no effect. This needs Linux's ``/proc``. Other users' paths are used unchanged.
"""

import errno
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from txvbcast.runtime.paths import exists, is_dir, is_file

_DESCRIPTORS: Final = Path("/proc/self/fd")
#: The most links in one path, as in Linux.
_LINKS_MAX: Final = 40


@contextmanager
def pinned(directory: Path, create: int | None = None) -> Iterator[Path]:
    """Provide a path of a directory that no other user can redirect. Links inside it are not checked.

    :param create: the mode with which missing directories are created, to which the umask applies.
    :raises OSError: if the directory is missing, or a link must not be followed.
    """
    if not _applies():
        if create is not None:
            for path in (*reversed(directory.parents), directory):
                path.mkdir(create, exist_ok=True)
        yield directory
        return
    with _resolving(directory) as resolver:
        yield resolver.usable(resolver.directory(directory, create))


@contextmanager
def pinned_target(path: Path) -> Iterator[Path]:
    """Resolve all links in the path of a file, which may be missing, and provide it within a :func:`pinned` directory.

    Another user may put a new link there, so replace the file, or open it with :func:`open_target`.

    :raises OSError: if the directory is missing, or a link must not be followed.
    """
    if not _applies():
        yield path if exists(path) and not is_file(path) else path.resolve()
        return
    with _resolving(path) as resolver:
        target = resolver.follow(resolver.directory(path.parent) / path.name)
        yield target if target.parent == _DESCRIPTORS else resolver.usable(target.parent) / target.name


def open_target(path: str | Path, flags: int) -> int:
    """Open a file that will be changed, following only safe links. This is an opener for :func:`open`."""
    with pinned_target(Path(path)) as target:
        return os.open(target, flags | (os.O_NOFOLLOW if _applies() and not _is_proc(target.parent) else 0), 0o666)


def make_directories(directory: Path, mode: int = 0o777) -> None:
    """Create a directory and its parents, unless they exist, following only safe links."""
    with pinned(directory, mode):
        pass


def groups_of(uid: int) -> list[int]:
    """Return the group IDs of a user, who may have no account."""
    with suppress(KeyError):
        account = pwd.getpwuid(uid)
        return os.getgrouplist(account.pw_name, account.pw_gid)
    return []


def can_reach(uid: int, path: Path) -> bool:
    """Return whether a user may pass through all directories above ``path``."""
    return all(_permits(uid, parent.stat(), stat.S_IXOTH) for parent in path.parents)


def _permits(uid: int, found: os.stat_result, bit: int) -> bool:
    """Return whether a user has the permission of one of the bits for others. An owner can grant itself any."""
    return found.st_uid == uid or bool(found.st_mode & (bit << 3 if found.st_gid in groups_of(uid) else bit))


def _can_write(uid: int, target: Path) -> bool:
    """Return whether a user could write a file or into a directory, or could create or replace the file."""
    parent = target.parent.stat()
    try:
        found = target.stat(follow_symlinks=target.parent == _DESCRIPTORS)
    except FileNotFoundError:
        return _is_writable(uid, parent, target)
    is_replaceable = stat.S_ISREG(found.st_mode) and not parent.st_mode & stat.S_ISVTX
    return _is_writable(uid, found, target) or (is_replaceable and _is_writable(uid, parent, target))


def _is_writable(uid: int, found: os.stat_result, path: Path) -> bool:
    if stat.S_ISLNK(found.st_mode):  # it has appeared since the path was resolved
        return False
    return found.st_uid == uid or (_permits(uid, found, stat.S_IWOTH) and can_reach(uid, path.resolve()))


def _applies() -> bool:
    return os.geteuid() == 0 and is_dir(_DESCRIPTORS)


def _is_proc(directory: Path) -> bool:
    return directory.stat().st_dev == _DESCRIPTORS.stat().st_dev


@contextmanager
def _resolving(path: Path) -> Iterator[_Resolver]:
    """Provide a resolver, and replace descriptors' paths in errors with ``path``."""
    with ExitStack() as opened:
        try:
            yield _Resolver(opened)
        except OSError as error:
            if str(error.filename).startswith(str(_DESCRIPTORS)):
                error.filename = str(path)
            raise


class _Resolver:
    """Resolves one path. Each directory is represented by the path of an open descriptor."""

    def __init__(self, opened: ExitStack) -> None:
        self._opened = opened
        self._links = 0
        self._roots = {0, os.stat("/proc").st_uid}  # in a user namespace, the machine's root has another ID

    def usable(self, directory: Path) -> Path:
        """Return a directory's ordinary path if only root can change that, and otherwise its descriptor's."""
        real = directory.readlink()
        with suppress(OSError):
            chain = (each.lstat() for each in (*reversed(real.parents), real))
            if all(each.st_uid in self._roots and not each.st_mode & 0o022 for each in chain):
                return real if real.samefile(directory) else directory
        return directory

    def directory(self, path: Path, create: int | None = None, start: Path = Path()) -> Path:
        current = self._open(Path("/") if path.is_absolute() else start, 0)
        for name in path.parts[path.is_absolute() :]:
            if create is not None and not is_dir(current / name):
                (current / name).mkdir(create, exist_ok=True)
            target = self.follow(current / name)
            current = self._open(target, os.O_DIRECTORY | (0 if _is_proc(target.parent) else os.O_NOFOLLOW))
        return current

    def follow(self, entry: Path) -> Path:
        """Return the directory entry to which ``entry`` leads, which is itself unless it is a link."""
        try:
            link = int(self._open(entry, os.O_NOFOLLOW).name)
        except FileNotFoundError:
            return entry
        if not stat.S_ISLNK(os.fstat(link).st_mode):
            return entry
        self._links += 1
        if self._links > _LINKS_MAX:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(entry))
        text = Path(os.readlink("", dir_fd=link))
        if _is_proc(entry.parent) and not is_file(entry):  # only the kernel can follow a link to a pipe or a namespace
            target = self._open(entry, 0)
        else:
            parent = self.directory(text.parent, start=entry.parent)
            target = self.follow(parent / text.name) if text.name else parent
        if target.parent != _DESCRIPTORS and is_dir(target):  # check the very directory that will be used
            target = self._open(target, os.O_DIRECTORY | os.O_NOFOLLOW)
        for uid in {os.fstat(link).st_uid, entry.parent.stat().st_uid} - self._roots:
            if not _can_write(uid, target):
                name = entry.parent.readlink() / entry.name
                problem = f"user {uid} controls the link {name}, but cannot write to its target, {text}"
                raise OSError(errno.EACCES, f"{problem}; remove the link, or specify the target itself", str(entry))
        return target

    def _open(self, path: Path, flags: int) -> Path:
        descriptor = os.open(path, os.O_PATH | flags)
        self._opened.callback(os.close, descriptor)
        return _DESCRIPTORS / str(descriptor)
