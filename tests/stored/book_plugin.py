"""A manager that keeps its state and position in a file. It is a plugin, and a program that serves an instance.

The program's arguments are the manager's name, its file, a node's address, and the payload after which it exits.
A certificate follows if the cluster has TLS.
"""

import json
import os
import sys
from pathlib import Path

from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory


@provider(IPlugin, IResourceManagerFactory)
@implementer(IResourceManager)
class Book:
    """A list of payloads. Each must have a log entry of its own."""

    plugin = "book"

    @classmethod
    def make(cls, name, options):
        return cls(name, options["file"])

    def __init__(self, name, file, last=None):
        self.name, self.file, self.last = name, Path(file), last
        self.applied_seq, self.lines = json.loads(self.file.read_text()) if self.file.exists() else (0, [])

    def prepare(self, tx):
        return True

    def abort(self, tx):
        pass

    def commit(self, tx):
        self._store([*self.lines, tx.payload.decode()], tx.seq)
        return b""

    def snapshot(self):
        return json.dumps(self.lines).encode()

    def restore(self, state, seq):
        self._store(json.loads(state), seq)

    def _store(self, lines, seq):
        self.applied_seq, self.lines = seq, lines
        draft = self.file.with_suffix(".new")
        draft.write_text(json.dumps([seq, lines]))
        draft.replace(self.file)
        if self.last in lines:
            os._exit(0)


if __name__ == "__main__":
    from txvbcast.client import Credentials, blocking

    name, file, address, last, *certificate = sys.argv[1:]
    tls = Credentials(cert=certificate[0]) if certificate else None
    with blocking.connect(address, tls=tls, timeout=300) as client:
        client.serve(Book(name, file, last))
