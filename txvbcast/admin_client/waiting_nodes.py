"""Find the nodes on this machine that are waiting for a database at startup, and so have no open port.

Such a node holds a lock on a note in its data directory. A command does not know that directory, so it looks for the
note among the open files of the processes that hold locks. That needs Linux, and the node's user or root.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, cast, get_type_hints
from urllib.parse import urlsplit

from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.local_tcp import is_own_address
from txvbcast.admin_client.local_trust import is_trusted
from txvbcast.api.listeners.local_socket import loopback_of
from txvbcast.wire.status import WAITING_NAME, WaitingNode

#: A line of ``/proc/locks`` for an exclusive flock(2) that is held.
_LOCK: Final = re.compile(r"(?m)^\d+: FLOCK +ADVISORY +WRITE +([1-9]\d*) ")
#: More than the longest note.
_NOTE_BYTES_MAX: Final = 1 << 16


def waiting_nodes() -> list[WaitingNode]:
    """Return the waiting nodes in this network namespace. Those of untrusted users do not count."""
    found: list[WaitingNode] = []
    with suppress(OSError):
        for pid in set(_LOCK.findall(Path("/proc/locks").read_text())):
            with suppress(OSError):
                found += _notes(Path("/proc", pid))
    return sorted(found, key=lambda each: (each["node_id"], each["data_dir"]))


def will_serve(node: WaitingNode, api: Api) -> bool:
    """Return whether ``api`` leads to a waiting node once that has opened its ports."""
    url = urlsplit(api.url)
    host, loopback = url.hostname or "", loopback_of(node["http_host"])
    return url.port == node["http_port"] and (loopback_of(host) == loopback if loopback else is_own_address(host))


def _notes(process: Path) -> Iterator[WaitingNode]:
    if not is_trusted(process.stat().st_uid) or os.readlink(process / "ns/net") != os.readlink("/proc/self/ns/net"):
        return
    for link in (process / "fd").iterdir():
        with suppress(OSError, ValueError, RecursionError):
            if link.readlink().name == WAITING_NAME and "FLOCK" in (process / "fdinfo" / link.name).read_text():
                yield _read(link)


def _read(link: Path) -> WaitingNode:
    """Read a note.

    :raises ValueError: if the file is something else.
    """
    with open(link, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        note = json.loads(os.pread(file.fileno(), _NOTE_BYTES_MAX, 0))
    fields = get_type_hints(WaitingNode)
    if not isinstance(note, dict) or not all(isinstance(note.get(name), kind) for name, kind in fields.items()):
        raise ValueError("not the note of a waiting node")
    return cast(WaitingNode, {name: note.get(name) for name in fields})
