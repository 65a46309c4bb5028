"""A program that puts numbered keys until its stdin closes. It then reads them back, and prints their number.

Its arguments are a client certificate and the nodes' native addresses. Any failed request ends it with a traceback.
"""

import select
import sys

from txvbcast.client import Credentials, blocking

PAUSE_S = 0.1


def main(certificate: str, *endpoints: str) -> None:
    with blocking.connect(*endpoints, tls=Credentials(cert=certificate)) as client:
        count = 0
        while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
            client.put(f"steady/{count}", b"value")
            count += 1
            if count == 1:
                sys.stdout.write("writing\n")
                sys.stdout.flush()
        lost = [number for number in range(count) if client.get(f"steady/{number}") is None]
        assert not lost, lost
        sys.stdout.write(f"{count}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
