"""Decide which local users may receive a command's plaintext requests.

Any user can listen on a free port or abstract socket, so an address alone does not identify a node.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from txvbcast.api.listeners.local_socket import UNKNOWN_UID
from txvbcast.cli.exit_codes import CommandError

ACCOUNT_VARIABLE: Final = "VBCAST_NODE_USER"

#: The accounts of the Debian package and of ``vbcast init --systemd``. Each name is also a directory in ``/var/lib``.
_NODE_ACCOUNTS: Final = ("txvbcast", "vbcast")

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
        try:
            name = pwd.getpwuid(uid).pw_name
        except KeyError:
            name = str(uid)
        super().__init__(
            f"another local user ({name}) listens there; if that user runs the node, set {ACCOUNT_VARIABLE}={name}"
        )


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
            yield int(named) if named.isdecimal() else pwd.getpwnam(named).pw_uid
        except KeyError:
            raise CommandError("bad-request", f"${ACCOUNT_VARIABLE}: there is no user {named!r}") from None
    for account in _NODE_ACCOUNTS:
        with suppress(KeyError):
            yield pwd.getpwnam(account).pw_uid
        with suppress(OSError):
            yield os.stat(f"/var/lib/{account}").st_uid  # only root can give that directory to a user


def _are_all_users_mapped() -> bool:
    """Return whether this user namespace maps every user, so that the overflow UID stands only for itself."""
    with suppress(OSError), open("/proc/self/uid_map") as ranges:
        return ranges.read().split() == ["0", "0", str(2**32 - 1)]
    return False
