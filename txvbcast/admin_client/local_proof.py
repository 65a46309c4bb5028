"""Prove to a node, on its local socket, that this process can read the node's files.

Any process can take a free socket name, so a secret is sent only to the name that its label has, and only over a
connection that cannot be older than the secret. A node revokes its secret when it releases the name.

The secret in ``/proc`` is available to a process that sees the node's PID, and has either ``CAP_SYS_PTRACE``, or the
node's user, group and capabilities.
"""

import os
import socket
import stat
from contextlib import suppress
from typing import Final

from txvbcast.api.listeners.local_socket import (
    PROOF_END,
    PROOF_START,
    SECRET_BYTES,
    SECRET_NAME,
    pid_of,
    secret_label,
    uid_of,
)
from txvbcast.runtime.threads import call_in_thread

#: The target of the link in ``/proc`` to a node's secret.
_IN_MEMORY: Final = f"/memfd:{SECRET_NAME} (deleted)"
#: More than the longest path.
_RESPONSE_BYTES_MAX: Final = 1 << 13


def proven(connection: socket.socket, timeout_s: float) -> socket.socket:
    """Present the node's secret, if this process can read it.

    :param connection: a new connection to a local socket. The caller must use only the result afterwards.
    :return: a connection to the same socket, on which HTTP can begin.
    :raises OSError: if the node does not respond in time, or has gone.
    """
    name, uid = os.fsdecode(connection.getpeername()), uid_of(connection)
    if os.geteuid() not in (0, uid):
        return connection  # the node trusts no other user
    try:
        try:
            secret = _from_process(pid_of(connection), name)
        except OSError:
            secret = _from_directory(_ask_for_directory(connection), name, timeout_s)
            connection.close()
            connection = socket.socket(socket.AF_UNIX)
            connection.settimeout(timeout_s)
            connection.connect(name)
            if uid_of(connection) != uid:
                raise ConnectionError("another user has taken over its local socket") from None
        if secret:
            with suppress(BrokenPipeError):  # a node at its connection limit has already responded
                connection.sendall(PROOF_START + secret + PROOF_END)
    except BaseException:
        connection.close()
        raise
    return connection


def _from_process(pid: int, name: str) -> bytes:
    """Return the secret of the socket ``name`` from a process's open files, or nothing if the process has none.

    :raises OSError: if the process cannot be inspected.
    """
    if os.readlink("/proc/self") != str(os.getpid()):
        raise ProcessLookupError("/proc belongs to another PID namespace")
    with os.scandir(f"/proc/{pid}/fd") as links:
        for link in links:
            with suppress(FileNotFoundError):  # it has just been closed
                if os.readlink(link) == _IN_MEMORY and (secret := _read(link.path, name)):
                    return secret
    return b""


def _ask_for_directory(connection: socket.socket) -> str:
    """Return the directory that has the node's secret, or an empty string. This uses up the connection."""
    with suppress(ConnectionError), connection.makefile("rb") as responses:
        connection.sendall(PROOF_START + PROOF_END)
        if responses.read(len(PROOF_START)) == PROOF_START:
            return os.fsdecode(responses.read(_RESPONSE_BYTES_MAX))
    return ""


def _from_directory(directory: str, name: str, timeout_s: float) -> bytes:
    """Return the secret of the socket ``name`` from its file, or nothing if that cannot be read.

    :raises TimeoutError: if the disk hangs.
    """
    if not directory:
        return b""
    try:
        return call_in_thread(lambda: _read(os.path.join(directory, SECRET_NAME), name)).result(timeout_s)
    except TimeoutError:
        raise TimeoutError(f"reading {SECRET_NAME} in {directory!r} timed out") from None
    except OSError, ValueError:
        return b""


def _read(path: str, name: str) -> bytes:
    """Return the secret in a file if it is labelled for the socket ``name``. The listener has chosen the path."""
    label = secret_label(name)
    located = os.open(path, os.O_PATH)  # opening a device can have effects
    try:
        found = os.fstat(located)
        if not stat.S_ISREG(found.st_mode) or found.st_size != len(label) + SECRET_BYTES:
            return b""
        with open(f"/proc/self/fd/{located}", "rb") as file:
            content = file.read(found.st_size)
    finally:
        os.close(located)
    return content.removeprefix(label) if content.startswith(label) else b""
