"""Stop a process for as long as its guest is paused, so that it can stand in for the guest's contents.

The first argument is a JSON object with the process ID of each running guest, and the others are the hosts' URIs. The
program prints a line once it is ready, and then ``GUEST BEGAN ENDED`` for each pause, with monotonic times. It is a
separate process because libvirt allows only one event loop in each.
"""

import json
import os
import signal
import sys
import time
from contextlib import suppress
from typing import Any

from tests.adapters.libvirt_daemons import libvirt


def main(pids: dict[str, int], uris: list[str]) -> None:
    paused_s: dict[str, float] = {}

    def send_signal(guest: str, number: int) -> None:
        with suppress(ProcessLookupError):  # the test has killed it
            os.kill(pids[guest], number)

    def on_event(_connection: Any, domain: Any, event: int, _detail: int, _opaque: None) -> None:
        guest = domain.name()
        if event == libvirt.VIR_DOMAIN_EVENT_SUSPENDED and guest not in paused_s:
            send_signal(guest, signal.SIGSTOP)
            paused_s[guest] = time.monotonic()
        elif event == libvirt.VIR_DOMAIN_EVENT_RESUMED and guest in paused_s:
            os.write(1, f"{guest} {paused_s.pop(guest)} {time.monotonic()}\n".encode())
            send_signal(guest, signal.SIGCONT)

    libvirt.virEventRegisterDefaultImpl()
    connections = [libvirt.openReadOnly(uri) for uri in uris]
    for connection in connections:
        connection.domainEventRegisterAny(None, libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE, on_event, None)
    os.write(1, b"ready\n")
    while True:
        libvirt.virEventRunDefaultImpl()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), sys.argv[2:])
