"""The file by which a node without open ports tells local commands that it is waiting for a database."""

import fcntl
import json
import os
from contextlib import ExitStack, suppress
from typing import Final

from twisted.logger import Logger

from txvbcast.config import Config
from txvbcast.node.databases.databases import Databases
from txvbcast.wire.status import WAITING_NAME, WaitingNode

log = Logger()

#: A longer reason is cut, because commands read only the start of the file. The value is a rough choice.
OUTAGE_CHARS_MAX: Final = 1000


class WaitingNote:
    """The file ``waiting`` in the data directory, which :mod:`txvbcast.admin_client.waiting_nodes` reads.

    The note counts only while it is locked, so one that a killed process has left means nothing, and it needs no sync.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._path = config.data_dir / WAITING_NAME
        self._undo = ExitStack()
        self._written: WaitingNode | None = None

    def keep(self, databases: Databases) -> None:
        """Write the note, and update it until :meth:`remove`. A failure is only logged, since the node can still start.

        The caller must hold the lock of the data directory.
        """

        def update() -> None:
            with suppress(OSError):
                self._write(descriptor, databases.outage)

        try:
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            self._undo.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._undo.callback(self._path.unlink)
            self._write(descriptor, databases.outage)
        except OSError as error:
            log.warn("cannot write {path}: {reason}", path=str(self._path), reason=error.strerror)
            self.remove()
        else:
            databases.listeners.append(update)
            self._undo.callback(databases.listeners.remove, update)

    def _write(self, descriptor: int, outage: str) -> None:
        if self._written is not None and (self._written["outage"] or "") == outage[:OUTAGE_CHARS_MAX]:
            return  # this runs after each call of a replay
        config = self._config
        note = WaitingNode(
            node_id=config.node_id,
            name=config.node_name,
            cluster_id=config.cluster_id,
            http_host=config.listen.http.host,
            http_port=config.listen.http.port,
            data_dir=str(config.data_dir),
            outage=outage[:OUTAGE_CHARS_MAX] or None,
        )
        # Spaces overwrite the rest of a longer note, so that a single write replaces it.
        os.pwrite(descriptor, json.dumps(note).encode().ljust(os.fstat(descriptor).st_size), 0)
        self._written = note

    def remove(self) -> None:
        """Delete the note, if there is one."""
        self._written = None
        with suppress(OSError):
            self._undo.close()
