"""An ordinary user for the jobs of ``scripts/test --drop-root``.

The user exists only in a private mount namespace, where it owns a copy of the checkout at the checkout's path. A
directory that it cannot enter, such as ``/root``, is covered there with one that has only the parts that Python needs.
Nothing outside the namespace changes.

``python -m tests.runner.ordinary_user DIRECTORY UID COMMAND...`` sets up the namespace, and runs the command in it.
"""

import grp
import itertools
import os
import pwd
import stat
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import attrs

from tests import ROOT

NAME: Final = "txvbcast-tester"
#: The first ID to try. It is outside the range of system accounts, which the commands trust.
_FIRST_UID: Final = 20_000
#: The entries of the checkout that the user's copy omits.
_NOT_COPIED: Final = (".git", ".venv", ".tools", "_trial_temp*", "build", "dist")
_OTHERS_RX: Final = stat.S_IROTH | stat.S_IXOTH


@attrs.frozen
class OrdinaryUser:
    """A user without privileges.

    :ivar directory: the user's home, which has its copy of the checkout.
    """

    directory: Path
    uid: int

    @classmethod
    def create(cls, directory: Path) -> OrdinaryUser:
        """Choose an unused ID, and fill the new ``directory``."""
        used = {each.pw_uid for each in pwd.getpwall()} | {each.gr_gid for each in grp.getgrall()}
        user = cls(directory, next(uid for uid in itertools.count(_FIRST_UID) if uid not in used))
        user.checkout.mkdir(parents=True)
        if (ROOT / ".git").exists():  # some tests read earlier releases from the history
            _run("git", "clone", "--quiet", "--no-checkout", "--no-hardlinks", ROOT, user.checkout)
            _run("git", "-C", user.checkout, "reset", "--quiet")
        entries = [each for each in ROOT.iterdir() if not any(map(each.match, _NOT_COPIED))]
        _run("cp", "--archive", *entries, user.checkout)
        _run("chown", "--recursive", f"{user.uid}:{user.uid}", directory)
        return user

    @property
    def checkout(self) -> Path:
        return self.directory / "checkout"

    def launcher(self) -> list[str]:
        """Return the words that make a command run as this user."""
        return ["unshare", "--mount", sys.executable, "-m", __name__, str(self.directory), str(self.uid)]

    def environment(self) -> dict[str, str]:
        """Return this process's environment, without the places that belong to root."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("XDG_", "SUDO_", "TMPDIR"))}
        path = [each for each in os.get_exec_path() if not _first_closed(Path(each).resolve(), self.uid)]
        return kept | {"HOME": str(self.directory), "USER": NAME, "LOGNAME": NAME, "PATH": os.pathsep.join(path)}

    def return_logs(self, directories: Iterable[Path]) -> None:
        """Move those of the checkout's ``directories`` that the user has created from its copy to the checkout."""
        for each in directories:
            if (copy := self.checkout / each.relative_to(ROOT)).is_dir():
                _run("mv", copy, each)

    def enter(self) -> None:
        """Turn this process, which must have a mount namespace of its own, into one of this user."""
        umask = os.umask(0o022)
        links = {each: each.readlink() for each in _way_to_file(Path(sys.executable)) if each.is_symlink()}
        # A descriptor still leads to its file after a mount has covered that.
        opened = {target: os.open(source, os.O_PATH) for target, source in self._mounts().items()}
        for target, descriptor in sorted(opened.items()):
            source = Path(f"/proc/{os.getpid()}/fd/{descriptor}")
            self._open_parents(target)
            if not target.exists():
                (target.mkdir if source.is_dir() else target.touch)()
            _run("mount", "--no-canonicalize", "--rbind", source, target)
        for link, destination in links.items():
            self._open_parents(link)
            if not os.path.lexists(link):
                link.symlink_to(destination)
        os.umask(umask)
        os.chdir(ROOT)
        os.setgroups([])
        os.setgid(self.uid)
        os.setuid(self.uid)

    def _mounts(self) -> dict[Path, Path]:
        """Return the files and directories that the user needs, by the path at which it needs them."""
        mounts = {self.directory: self.directory, ROOT: self.checkout}
        if (alias := Path(sys.prefix).parent).samefile(ROOT):  # the environment was created through a link
            mounts[alias] = self.checkout
        libraries = [Path(sys.base_prefix, name) for name in ("lib", sys.platlibdir)]
        *_, program = _way_to_file(Path(sys.executable))
        python = {ROOT / ".venv", Path(sys.prefix), program, *libraries}
        mounts |= {path: self._readable(path) for path in sorted(python) if path.exists()}
        for name, entry in ("passwd", f"{self.uid}:{self.uid}::{self.directory}:/bin/sh"), ("group", f"{self.uid}:"):
            table = mounts[Path("/etc", name)] = self.directory / name
            table.write_text(f"{NAME}:x:{entry}\n{Path('/etc', name).read_text()}")
        return mounts

    def _readable(self, path: Path) -> Path:
        """Return a program or directory, or the user's own copy of it if it was installed with a strict umask."""
        if path.stat().st_mode & _OTHERS_RX == _OTHERS_RX:
            return path
        copy = self.directory / f"copy-{path.stat().st_dev}-{path.stat().st_ino}"
        if not copy.exists():
            _run("cp", "--archive", path.resolve(), copy)
            _run("chown", "--recursive", f"{self.uid}:{self.uid}", copy)
        return copy

    def _open_parents(self, path: Path) -> None:
        """Let the user reach ``path``, by covering a directory that it cannot enter with an empty one."""
        if closed := _first_closed(path.parent, self.uid):
            _run("mount", "-t", "tmpfs", "-o", "mode=755", "cover", closed)
        path.parent.mkdir(parents=True, exist_ok=True)


def _way_to_file(path: Path) -> Iterator[Path]:
    """Yield the symbolic links that lead from ``path`` to a file, and then that file."""
    while path.is_symlink():
        yield path
        path = Path(os.path.normpath(path.parent / path.readlink()))
    yield path


def _first_closed(path: Path, uid: int) -> Path | None:
    """Return the outermost directory of ``path`` that the user cannot enter, if there is one."""
    for each in (*reversed(path.parents), path):
        if each.exists() and each.stat().st_uid != uid and not each.stat().st_mode & stat.S_IXOTH:
            return each
    return None


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True)


if __name__ == "__main__":
    OrdinaryUser(Path(sys.argv[1]), int(sys.argv[2])).enter()
    os.execv(sys.argv[3], sys.argv[3:])
