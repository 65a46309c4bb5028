"""A program for the guest, which renews a lease through the guest's node every second.

Its arguments are the lease's ID and a key, which it writes after each renewal. It needs only the standard library.
"""

import http.client
import socket
import sys
import time
from contextlib import closing, suppress
from pathlib import Path


def succeeds(method: str, path: str) -> bool:
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect("\0vbcast-http-8412")
        for file in Path("/var/lib/txvbcast").glob("*/local-secret"):
            connection.sock.sendall(b"?%b\r\n" % file.read_bytes().split()[-1])
        connection.request(method, path, "", {"Content-Type": "application/json"})
        return connection.getresponse().status == 200


def main(lease: str, key: str) -> None:
    while True:
        with suppress(OSError, http.client.HTTPException):
            if succeeds("POST", f"/v1/leases/{lease}/keep"):
                succeeds("PUT", f"/v1/kv/{key}?lease={lease}")
        time.sleep(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
