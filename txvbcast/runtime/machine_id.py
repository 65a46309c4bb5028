"""Read the identifiers that distinguish this machine from others."""

import os
from collections.abc import Mapping, Sequence
from typing import Final

#: Files that identify the machine: the ID generated when the OS was installed, and the board's UUID, which a hypervisor
#: generates for each guest. Only root can read the second file.
IDENTIFIER_PATHS: Final = ("/etc/machine-id", "/sys/class/dmi/id/product_uuid")

#: The copy of the board's UUID that the systemd units make. It is an identifier of its own: a command that ran as root
#: may have recorded the original long ago, and a change that the node could not see since then is no sign of a clone.
UUID_COPY: Final = "$RUNTIME_DIRECTORY/product_uuid"

#: Contains QEMU's VM generation ID. After each boot only root can read it, until the node's systemd unit starts.
QEMU_FILE: Final = "/sys/firmware/qemu_fw_cfg/by_name/etc/vmgenid_guid/raw"

_IDENTIFIER_CHARS_MAX: Final = 200


def signs(paths: Sequence[str] = IDENTIFIER_PATHS) -> dict[str, str]:
    """Return the machine identifiers in ``paths`` and :data:`UUID_COPY`, by path.

    Missing, empty and unreadable files are omitted.
    """
    found = {path: _read(path) for path in paths} | {UUID_COPY: _read_uuid_copy()}
    return {path: text for path, text in found.items() if text}


def difference(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Compare two sets of machine identifiers. Describe the first difference, or return an empty string.

    Identifiers that are missing from either reading are ignored.
    """
    for path, text in before.items():
        if path in now and now[path] != text:
            return f"{path} was {text!r} and is {now[path]!r}"
    return ""


def _read_uuid_copy() -> str:
    directories = filter(None, os.environ.get("RUNTIME_DIRECTORY", "").split(":"))
    return next(filter(None, (_read(f"{each}/product_uuid") for each in directories)), "")


def _read(path: str) -> str:
    try:
        with open(path, "rb", buffering=0, opener=_open_nonblocking) as file:
            return (file.read(_IDENTIFIER_CHARS_MAX) or b"").decode("ascii", "replace").strip()
    except OSError:
        return ""


def _open_nonblocking(path: str, flags: int) -> int:
    """Open without blocking, because a FIFO at that path would hang the node."""
    return os.open(path, flags | os.O_NONBLOCK)
