"""Keep other users out of a configuration file that may contain a password.

A command finds the node's user from the owner of the data directory or of the node's key.
"""

import os
import pwd
import stat
from contextlib import suppress
from typing import IO

from txvbcast.config import Config


def may_have_secrets(config: Config) -> bool:
    """Return whether a resource manager has options that may include a password, such as a database's URL."""
    return any(each.options.keys() - {"url_file"} for each in config.resource_managers if each.plugin != "program")


def make_private(file: IO[bytes], config: Config) -> None:
    """Let only its owner and the node read the open file of ``config``.

    A node that runs as another user gets access through the file's group. If that fails, the mode is unchanged.
    """
    found = os.fstat(file.fileno())
    group = _node_group(config, found.st_uid)
    with suppress(PermissionError):
        if group is not None:
            os.fchown(file.fileno(), -1, group)
        os.fchmod(file.fileno(), found.st_mode & stat.S_IRWXU | (0 if group is None else stat.S_IRGRP))


def exclude_others(file: IO[bytes], config: Config) -> None:
    """Make the replacement of a configuration file private, if it may have secrets and other users can access it."""
    if may_have_secrets(config) and os.fstat(file.fileno()).st_mode & stat.S_IRWXO:
        make_private(file, config)


def _node_group(config: Config, owner: int) -> int | None:
    """Return the group of the node's own files, or None if they show no user other than root and ``owner``."""
    directory = config.data_dir if os.path.exists(config.data_dir) else config.data_dir.parent
    for path in (directory, *([config.security.key] if config.security else [])):
        with suppress(OSError):
            found = path.stat()
            if found.st_uid not in (0, owner):
                return _primary_group(found)
            if path != directory and found.st_mode & stat.S_IRGRP:
                return found.st_gid
    return None


def _primary_group(found: os.stat_result) -> int:
    """Return the group of a file's owner, because a plain ``chown USER`` leaves the file in root's group."""
    try:
        return pwd.getpwuid(found.st_uid).pw_gid
    except KeyError:
        return found.st_gid
