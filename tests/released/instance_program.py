"""Instances of external managers as the last release's manual describes them. Each payload becomes a line of a file.

The arguments are a certificate, the managers' names and the nodes' addresses. Both lists are separated by commas.
"""

import os
import sys
from concurrent import futures
from pathlib import Path

from txvbcast.client import Credentials, blocking


class Journal:
    """A manager that starts empty, and so receives every transaction again after a restart."""

    def __init__(self, name):
        self.name, self.applied_seq, self.file = name, 0, Path(f"{name}.txt")
        self.file.write_bytes(b"")

    def prepare(self, tx):
        return True

    def commit(self, tx):
        with self.file.open("ab") as file:
            file.write(tx.payload + b"\n")
        return b""

    def abort(self, tx):
        pass

    def snapshot(self):
        return b"\n" + self.file.read_bytes()

    def restore(self, state, seq):
        self.applied_seq = seq
        self.file.write_bytes(state[1:])


def serve(certificate, name, nodes):
    with blocking.connect(*nodes.split(","), tls=Credentials(cert=certificate), timeout=300) as client:
        client.serve(Journal(name))


def main(certificate, names, nodes):
    pool = futures.ThreadPoolExecutor()
    serving = [pool.submit(serve, certificate, name, nodes) for name in names.split(",")]
    sys.stderr.write(f"serving has ended: {next(futures.as_completed(serving)).exception()!r}\n")
    os._exit(1)  # the other threads would keep the process alive


if __name__ == "__main__":
    main(*sys.argv[1:])
