"""Run a benchmark with a network round-trip time between its servers, and with slower disk syncs.

The benchmark runs in a network namespace of its own. There, routing rules send every packet to or from a peer port
through a TUN device, and this module's process returns it after half the round-trip time. Clients are not delayed.
strace holds back the return of each system call that waits for the disk. Neither needs a server's cooperation, so
txvbcast and the baselines are treated alike.
"""

import contextlib
import fcntl
import os
import select
import shutil
import signal
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NoReturn

import click

from txvbcast.deploy.local_cluster import BASE_PORTS, ENDS
from txvbcast.runtime.children import PYTHON

#: The environment variable that tells a benchmark its round-trip time and sync time, in milliseconds.
VARIABLE: Final = "TXVBCAST_BENCH_DELAYS"
#: The system calls that wait for the disk. txvbcast appends to its log with pwritev, on a file opened with O_DSYNC.
SYNC_CALLS: Final = "fsync,fdatasync,pwritev,pwritev2"
#: Server ``k`` of a local cluster listens for its peers on the base port plus ``10 k``.
PEER_PORTS: Final = range(BASE_PORTS.start, BASE_PORTS.stop, 10)

#: The environment variable with the ID of a process that has entered its own network namespace.
_OWN_NETWORK: Final = "TXVBCAST_BENCH_OWN_NETWORK"
_DEVICE: Final = "delay"
_PACKET_BYTES: Final = 65535
#: From linux/if_tun.h.
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
_TUNSETOFFLOAD, _IFF_VNET_HDR, _TUN_F_CSUM, _TUN_F_TSO4 = 0x400454D0, 0x4000, 0x01, 0x02
#: The size of ``struct virtio_net_hdr``, which precedes each packet.
_HEADER_BYTES: Final = 10
_VBCAST: Final = (*PYTHON, "-c", "from txvbcast.cli.main import main; raise SystemExit(main())")


def delays() -> dict[str, float]:
    """Return the added round-trip time and sync time of this benchmark, or an empty dictionary if it has neither."""
    return dict(zip(("rtt_ms", "sync_ms"), map(float, os.environ.get(VARIABLE, "").split()), strict=False))


def restart_with_delays(rtt_ms: float, sync_ms: float, arguments: Sequence[str]) -> NoReturn:
    """Replace this process with one that runs ``vbcast bench`` with ``arguments`` and the given delays.

    :raises click.UsageError: if a required program is missing.
    """
    command = [*_VBCAST, "bench", *arguments]
    if sync_ms:
        _require("--sync", "strace", "strace")
        command = [*strace_command(sync_ms), "-DD", "--seccomp-bpf", *command]
    if rtt_ms:
        command = [*_unshare("--rtt"), *PYTHON, "-m", __name__, *command]
    os.execvpe(command[0], command, {**os.environ, VARIABLE: f"{rtt_ms} {sync_ms}"})


def strace_command(sync_ms: float) -> list[str]:
    """Return the start of an strace command that delays each sync of all threads and child processes."""
    delay = f"inject={SYNC_CALLS}:delay_exit={round(sync_ms * 1000)}"
    return ["strace", "-f", "-qq", "-o", os.devnull, "-e", f"trace={SYNC_CALLS}", "-e", delay]


def enter_own_network(option: str, arguments: Sequence[str]) -> None:
    """Restart ``vbcast bench`` in a network namespace whose packets it may filter, unless it already runs in one.

    :param option: the option that needs the namespace, for error messages.
    :raises click.UsageError: if a required program is missing.
    """
    unshare = _unshare(option)
    os.environ["PATH"] = os.pathsep.join((*os.get_exec_path(), "/usr/sbin"))  # on Debian, only root has nft on its path
    _require(option, "nft", "nftables")
    if not (delays().get("rtt_ms") or os.environ.get(_OWN_NETWORK) == str(os.getpid())):
        command = [*unshare, "sh", "-ec", 'ip link set lo up; exec "$@"', "sh", *_VBCAST, "bench", *arguments]
        os.execvpe(command[0], command, {**os.environ, _OWN_NETWORK: str(os.getpid())})


def _unshare(option: str) -> list[str]:
    _require(option, "unshare", "util-linux")
    _require(option, "ip", "iproute2")
    return ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]


def _require(option: str, program: str, package: str) -> None:
    if shutil.which(program) is None:
        raise click.UsageError(f"{option} needs Linux and the program {program}; install the package {package}")


def _divert_peer_traffic() -> int:
    """Route the packets of all peer ports to a new TUN device, and return its file descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR))
    # Segments pass in batches, as through a VM's network device. Otherwise the relay would limit a link's throughput.
    fcntl.ioctl(device, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    for name in ("all", _DEVICE):  # let packets between loopback addresses leave and return through the device
        for setting, value in (("route_localnet", "1"), ("accept_local", "1"), ("rp_filter", "0")):
            Path("/proc/sys/net/ipv4/conf", name, setting).write_text(value)
    lines = [
        "link set lo up",
        f"link set {_DEVICE} mtu {_PACKET_BYTES} txqueuelen 10000 up",
        f"route add 127.0.0.0/8 dev {_DEVICE} src 127.0.0.1 table 1",
        f"rule add priority 1 iif {_DEVICE} table local",
        *(f"rule add priority 2 {end} {port} table 1" for port in PEER_PORTS for end in ("sport", "dport")),
        "rule add priority 3 table local",
        "rule delete priority 0",
    ]
    subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)
    return device


def _relay(device: int, delay_s: float, until_exit: int) -> None:
    """Return each packet to ``device`` after ``delay_s``, until the descriptor ``until_exit`` is readable.

    The sockets' send buffers limit the number of packets that wait here.
    """
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        timeout_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable = select.select((device, until_exit), (), (), timeout_s)[0]
        if until_exit in readable:
            return
        if readable:
            waiting.append((time.monotonic() + delay_s, os.read(device, _HEADER_BYTES + _PACKET_BYTES)))
        while waiting and waiting[0][0] <= time.monotonic():
            os.write(device, waiting.popleft()[1])


def _readable_after_exit(process: subprocess.Popen[bytes]) -> int:
    """Return a descriptor that becomes readable when a process exits. Portable builds of Python lack pidfd_open."""
    readable, writable = os.pipe()

    def wait() -> None:
        process.wait()
        os.close(writable)

    threading.Thread(target=wait, daemon=True).start()
    return readable


def main(command: Sequence[str]) -> int:
    """Run ``command`` in this new network namespace while relaying its packets, and return its exit code."""
    try:
        device = _divert_peer_traffic()
    except (OSError, subprocess.CalledProcessError) as error:
        click.echo(f"cannot set up the network for --rtt: {error}; run the benchmark as root", err=True)
        return 1
    process = subprocess.Popen(command)
    # The benchmark needs its network until it has stopped its servers. A terminal sends SIGINT to both processes.
    signal.signal(signal.SIGINT, lambda number, frame: None)
    for each in ENDS:
        signal.signal(each, lambda number, frame: process.send_signal(number))
    with contextlib.suppress(PermissionError):
        os.nice(-10)  # waiting for a CPU would add to the delay
    _relay(device, delays()["rtt_ms"] / 2000, _readable_after_exit(process))
    code = process.wait()
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
