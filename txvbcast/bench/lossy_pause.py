"""Pause local servers as a hypervisor does: the packets between them and their peers are lost.

SIGSTOP alone leaves the kernel acknowledging packets. The filter works on ports, because all servers share the loopback
address. Use it only after :func:`txvbcast.bench.emulation.enter_own_network`.
"""

import os
import signal
import subprocess
import time
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench.emulation import PEER_PORTS

_TABLE: Final = "ip vbcast_bench"


def pause(pids: Collection[int], pause_s: float, loses_connections: bool) -> None:
    """Freeze processes for ``pause_s``, and drop their peer traffic meanwhile.

    :param loses_connections: keep dropping the packets of their present peer connections until :func:`heal`, as the
        stateful firewall of a new host does.
    :raises CommandError: if the packet filter cannot be set.
    """
    until_s = time.monotonic() + pause_s
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        sockets = list(_peer_sockets(pids))
        ports = [f"th {end} {own}" for own, other in sockets if not other for end in ("sport", "dport")]
        connections = [f"tcp sport {a} tcp dport {b}" for ends in sockets if ends[1] for a, b in (ends, ends[::-1])]
        _drop_only(ports + connections)
        time.sleep(max(0.0, until_s - time.monotonic()))
        _drop_only(connections if loses_connections else ())
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def heal() -> None:
    """Let all packets pass again."""
    _drop_only(())


def _peer_sockets(pids: Collection[int]) -> Iterator[tuple[int, int]]:
    """Yield the local and the remote port of the processes' TCP sockets for peers. A listener's remote port is 0."""
    for line in _run("ss", "--no-header", "--tcp", "--all", "--numeric", "--processes").splitlines():
        if any(f"pid={pid}," in line for pid in pids):
            own, other = (int(address.rpartition(":")[2].replace("*", "0")) for address in line.split()[3:5])
            if own in PEER_PORTS or other in PEER_PORTS:
                yield own, other


def _drop_only(matches: Iterable[str]) -> None:
    # Packets are dropped on input, because dropping them on output would report an error to the sender.
    chain = f"add chain {_TABLE} lost {{ type filter hook input priority 0; }}"
    rules = (f"add rule {_TABLE} lost {match} drop" for match in matches)
    _run("nft", "; ".join((f"add table {_TABLE}", chain, f"flush table {_TABLE}", *rules)))


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise CommandError("unreachable", f"cannot drop packets: {command[0]} failed: {done.stderr.strip()}")
    return done.stdout
