"""The program that the node's ``command`` adapter runs: it connects its standard input and output to the suite.

It runs as a script, with the suite's loopback port as its argument, and exits when either side closes.
"""

import os
import select
import socket
import sys


def relay(port: int) -> None:
    """Copy standard input to the port, and the port to standard output."""
    with socket.create_connection(("127.0.0.1", port)) as suite:
        while True:
            source = select.select([0, suite.fileno()], [], [])[0][0]
            data = os.read(source, 1 << 16)
            if not data:
                return
            if source == 0:
                suite.sendall(data)
            else:
                sys.stdout.buffer.write(data)
                sys.stdout.buffer.flush()


if __name__ == "__main__":
    relay(int(sys.argv[1]))
