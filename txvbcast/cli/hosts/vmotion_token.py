"""Pass the ``vmware`` adapter's token from a node that is set aside to the host's next node.

The registration belongs to the VM, which may have only one, and cannot be removed without its token.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from txvbcast.cli.hosts.ownership import keeping_owner
from txvbcast.runtime.files import replace_file
from txvbcast.runtime.links import open_target, pinned
from txvbcast.runtime.paths import is_file

#: As in :mod:`txvbcast.adapters.vmware`, which is slow to import.
TOKEN_NAME: Final = "vmware.token"
TOKEN_BYTES_MAX: Final = 4096


def keep_token(home: Path, data_dir: Path) -> None:
    """Copy a node's token, if it has one, to the host's directory."""
    if token := _read(data_dir / TOKEN_NAME):
        with pinned(home) as directory:
            replace_file(directory / TOKEN_NAME, token)


@contextmanager
def inheriting_token(home: Path, data_dir: Path) -> Iterator[None]:
    """Give the kept token to a new node, and remove the host's copy once the block has installed that node."""
    # Up to 0.4.0, a reset left the token only in the directory that it set aside.
    earlier = [path for folder in (data_dir.parent, data_dir) for path in folder.glob(f"node*.old-*/{TOKEN_NAME}")]
    earlier.sort(key=lambda path: path.parent.suffix, reverse=True)
    if token := next(filter(None, map(_read, [home / TOKEN_NAME, *earlier])), None):
        with keeping_owner(data_dir), pinned(data_dir) as directory:
            replace_file(directory / TOKEN_NAME, token)
    yield
    with pinned(home) as directory:
        (directory / TOKEN_NAME).unlink(missing_ok=True)


def _read(path: Path) -> bytes:
    if not is_file(path):
        return b""
    with open(path, "rb", opener=open_target) as file:
        return file.read(TOKEN_BYTES_MAX)
