"""File tests that tell a missing file from one that cannot be examined.

The methods of :class:`pathlib.Path` return False for every error. After an I/O error, or without permission, a data
directory would then look empty. These functions raise :class:`OSError` instead. They follow symbolic links.
"""

import errno
import stat
from pathlib import Path
from typing import Final

#: The errors which show that a path leads to no file.
_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether there is a file of any type at ``path``."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Return whether there is a directory at ``path``."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Return whether there is a regular file at ``path``."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no file can have this name
        return None
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return None
