"""Run a fake Google Cloud metadata service as a process. It prints its URL, and serves values read from stdin."""

import os

from twisted.internet import reactor
from twisted.internet.stdio import StandardIO
from twisted.protocols.basic import LineOnlyReceiver

from tests.adapters.metadata_server import GcePages, MetadataServer


class Values(LineOnlyReceiver):
    """A protocol that sets ``maintenance-event`` to each line received, and stops the service at end of input."""

    delimiter = b"\n"

    def __init__(self, pages: GcePages) -> None:
        self.pages = pages

    def lineReceived(self, line: bytes) -> None:
        self.pages.set(line.decode())

    def connectionLost(self, reason: object) -> None:
        if reactor.running:
            reactor.stop()


def main() -> None:
    pages = GcePages()
    server = MetadataServer(pages)
    StandardIO(Values(pages))
    os.write(1, f"{server.endpoint}\n".encode())
    reactor.run()


if __name__ == "__main__":
    main()
