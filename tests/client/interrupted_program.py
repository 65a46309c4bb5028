"""A script whose signal handlers use the client while it is blocked: interrupted_program.py ENDPOINT"""

import signal
import sys

from txvbcast.client import blocking


def put(*_: object) -> None:
    """Write a key during the interrupted wait, and arrange for the next signal to close the client."""
    sys.stdout.write(f"{client.put('interrupted', 'yes').ok}\n")
    sys.stdout.write("in-use\n" if client.node_id else "lost\n")
    signal.signal(signal.SIGALRM, lambda *_: client.close())
    signal.setitimer(signal.ITIMER_REAL, 0.1)


client = blocking.connect(sys.argv[1])
events = client.events()
signal.signal(signal.SIGALRM, put)
signal.setitimer(signal.ITIMER_REAL, 0.1)
sys.stdout.write(f"{events.wait()}\n")
