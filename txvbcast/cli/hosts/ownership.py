"""Root's work in a data directory that belongs to the node's account."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path

from txvbcast.errors import StoreError
from txvbcast.runtime.links import can_reach, groups_of, pinned, pinned_target
from txvbcast.runtime.paths import is_dir
from txvbcast.store.directory import is_node_file


def hand_over(data_dir: Path, uid: int, gid: int) -> None:
    """Give a data directory and its files to the account that runs the node. Links are not followed."""
    with pinned(data_dir.parent) as parent:
        _give(str(parent / data_dir.name), uid, gid)


def _give(top: str, uid: int, gid: int) -> None:
    for _, directories, files, descriptor in os.fwalk(top) if os.path.isdir(top) else ():
        directories[:] = filter(is_node_file, directories)
        for name in filter(is_node_file, files):
            with suppress(FileNotFoundError):  # a running node has deleted it
                found = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
                if stat.S_ISREG(found.st_mode) and found.st_nlink == 1:
                    os.chown(name, uid, gid, dir_fd=descriptor, follow_symlinks=False)
        os.fchown(descriptor, uid, gid)


@contextmanager
def keeping_owner(data_dir: Path) -> Iterator[None]:
    """Let root run the block as the owner of the data directory or, if that is new, of its parent.

    SQLite resolves paths itself, so only this keeps the owner from redirecting it. If the owner cannot reach the
    directory, as with a container's volume, root runs the block and then hands the files over.

    :raises StoreError: if a link in the path or in the directory must not be followed.
    """
    with ExitStack() as stack:
        existing = next(path for path in (data_dir, *data_dir.parents) if os.path.exists(path))
        if os.geteuid() == 0 and is_dir(existing):
            try:
                directory = stack.enter_context(pinned(existing))
                owner = directory.stat()
                check_links(data_dir)
                if owner.st_uid != 0:
                    if existing == data_dir:
                        _give(f"{directory}/.", owner.st_uid, owner.st_gid)  # root may have left files there
                    if all(can_reach(owner.st_uid, path) for path in (existing.absolute(), directory.resolve())):
                        _become(owner, stack)
                    else:
                        first = (*data_dir.relative_to(existing).parts, ".")[0]
                        stack.callback(_give, f"{directory}/{first}", owner.st_uid, owner.st_gid)
            except OSError as error:
                raise StoreError(f"{data_dir}: {error.strerror}") from error
        yield


def check_links(data_dir: Path) -> None:
    """Check that this user may follow the links in the path of a data directory, and those within it.

    :raises OSError: if not.
    """
    inside = (Path(folder, name) for folder, folders, files in os.walk(data_dir) for name in (*folders, *files))
    for path in chain(reversed(data_dir.parents), [data_dir], inside):
        if os.path.islink(path):
            with pinned_target(path):
                pass


def _become(owner: os.stat_result, undo: ExitStack) -> None:
    with suppress(PermissionError):  # a user namespace may forbid this
        before = os.getgroups()
        os.setgroups(groups_of(owner.st_uid))
        undo.callback(os.setgroups, before)
    undo.callback(os.setegid, os.getegid())
    os.setegid(owner.st_gid)
    undo.callback(os.seteuid, 0)
    os.seteuid(owner.st_uid)
