"""Google's metadata service as a process of its own: prints where it listens, and says what it reads."""

from __future__ import annotations

import os

from twisted.internet import reactor
from twisted.internet.stdio import StandardIO
from twisted.protocols.basic import LineOnlyReceiver

from tests.adapters.metadata_server import GcePages, MetadataServer


class Values(LineOnlyReceiver):
    """Each line is the next value of maintenance-event; the end of them is the end of the service."""

    delimiter = b"\n"

    def __init__(self, pages: GcePages) -> None:
        self.pages = pages

    def lineReceived(self, line: bytes) -> None:
        self.pages.set(line.decode())

    def connectionLost(self, reason: object) -> None:
        if reactor.running:
            reactor.stop()


def main() -> None:
    """Serve."""
    pages = GcePages()
    server = MetadataServer(pages)
    StandardIO(Values(pages))
    os.write(1, f"{server.endpoint}\n".encode())
    reactor.run()


if __name__ == "__main__":
    main()
