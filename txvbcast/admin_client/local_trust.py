"""Decide which local users may receive a command's plaintext requests.

Any user can listen on a free port or abstract socket, so an address alone does not identify a node.

Even with an ``http://`` address, a command prefers the Unix socket if a trusted user listens on it.
"""

import os
import pwd
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.api.listeners.local_socket import UNKNOWN_UID

ACCOUNT_VARIABLE: Final = "VBCAST_NODE_USER"

#: The accounts of the Debian package and of ``vbcast init --systemd``. Each name is also a directory in ``/var/lib``.
_NODE_ACCOUNTS: Final = ("txvbcast", "vbcast")

#: The directories of systemd's system units, which only root can change.
_UNIT_DIRECTORIES: Final = tuple(Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/lib"))
_RUNS_NODE: Final = r"(?m)^\s*ExecStart\s*=.*\btwistd\b.* vbcast(?!\S)"
_UNIT_USER: Final = r"(?m)^\s*User\s*=[ \t]*(\S+)"

#: The UID ranges of system accounts: the static ones, and systemd's dynamic users.
_SYSTEM_UIDS: Final = (range(1, 1000), range(61184, 65520))


class UntrustedListener(OSError):
    """A local address belongs to a user who is not known to run a node.

    :param uid: that user, or None if the owner cannot be determined.
    """

    def __init__(self, uid: int | None) -> None:
        if uid is None:
            super().__init__("cannot tell which local user listens there; to use it anyway, give --node with http://")
            return
        name = user_name(uid)
        super().__init__(
            f"another local user ({name}) listens there; if that user runs the node, set {ACCOUNT_VARIABLE}={name}"
        )


def user_name(uid: int) -> str:
    """Return a user's name, or the ID if the user has none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def is_node_account(uid: int) -> bool:
    """Return whether every caller trusts ``uid``, because the package or a system unit runs a node as that user."""
    return uid in _node_uids()


def is_trusted(uid: int) -> bool:
    """Return whether ``uid`` is root, the caller or a node's account.

    :raises CommandError: if ``$VBCAST_NODE_USER`` names no user.
    """
    return uid in _trusted_uids() and (uid != UNKNOWN_UID or _are_all_users_mapped())


def is_trusted_or_system(uid: int) -> bool:
    """Return whether ``uid`` is trusted or, if the caller is root, any system account."""
    return is_trusted(uid) or os.geteuid() == 0 and any(uid in uids for uids in _SYSTEM_UIDS)


def _trusted_uids() -> Iterator[int]:
    """Yield the trusted user IDs, beginning with those that need no lookup."""
    yield from (0, os.geteuid())
    if os.geteuid() == 0 and os.environ.get("SUDO_UID", "").isdecimal():
        yield int(os.environ["SUDO_UID"])
    if named := os.environ.get(ACCOUNT_VARIABLE):
        try:
            yield _uid_of(named)
        except KeyError:
            raise CommandError("bad-request", f"${ACCOUNT_VARIABLE}: there is no user {named!r}") from None
    yield from _node_uids()


def _node_uids() -> Iterator[int]:
    for account in _NODE_ACCOUNTS:
        with suppress(KeyError):
            yield pwd.getpwnam(account).pw_uid
        with suppress(OSError):
            yield os.stat(f"/var/lib/{account}").st_uid  # only root can give that directory to a user
    for account in _unit_accounts():
        with suppress(KeyError):
            yield _uid_of(account)


def _uid_of(account: str) -> int:
    return int(account) if account.isdecimal() else pwd.getpwnam(account).pw_uid


def _unit_accounts() -> Iterator[str]:
    """Yield the users that are named by the system units that run a node, or by their drop-in files."""
    for path, text in _unit_files("*.service"):
        if re.search(_RUNS_NODE, text):
            drop_ins = _unit_files(f"{path.name.replace('@.', '@*.')}.d/*.conf")
            yield from re.findall(_UNIT_USER, "\n".join([text, *(each for _, each in drop_ins)]))


def _unit_files(pattern: str) -> Iterator[tuple[Path, str]]:
    """Yield the path and the text of each readable file that matches ``pattern``, with continued lines joined."""
    for directory in _UNIT_DIRECTORIES:
        for path in directory.glob(pattern):
            with suppress(OSError):
                yield path, path.read_text(errors="replace").replace("\\\n", " ")


def _are_all_users_mapped() -> bool:
    """Return whether this user namespace maps every user, so that the overflow UID stands only for itself."""
    with suppress(OSError), open("/proc/self/uid_map") as ranges:
        return ranges.read().split() == ["0", "0", str(2**32 - 1)]
    return False
