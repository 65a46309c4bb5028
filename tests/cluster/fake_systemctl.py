"""A ``systemctl`` for hosts without systemd, which runs the Debian package's unit as its user.

It supports ``enable --now``, ``disable --now`` and ``restart``. A node's output is in ``/run/NAME.log``, and once it
has exited, its exit status is in ``/run/NAME.status``.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

TIMEOUT_S = 60


def stop(name: str) -> None:
    pid, status = Path(f"/run/{name}.pid"), Path(f"/run/{name}.status")
    if pid.exists() and not status.exists():
        os.kill(int(pid.read_text()), signal.SIGTERM)
        until_s = time.monotonic() + TIMEOUT_S
        while not status.exists():
            assert time.monotonic() < until_s, f"{name} did not stop"
            time.sleep(0.02)


def start(name: str) -> None:
    """Start a node, and wait until it reports that it is ready, as for ``Type=notify``."""
    config = Path(f"/etc/txvbcast/{name}.yaml")
    if "\nheartbeat:" not in config.read_text():  # tolerate stalls of the test machine; joining nodes take this over
        config.write_text(f"{config.read_text()}heartbeat: {{timeout: 2s}}\n")
    unit = Path("/lib/systemd/system/txvbcast@.service").read_text().replace("%i", name)
    user, command = (re.findall(f"(?m)^{key}=(.*)$", unit)[0] for key in ("User", "ExecStart"))
    as_user = f"setpriv --reuid={user} --regid={user} --init-groups"
    if subprocess.run([*as_user.split(), "test", "-r", __file__, "-a", "-x", sys.executable]).returncode:
        as_user += " --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"  # the checkout is in a private folder
    Path(f"/run/{name}.status").unlink(missing_ok=True)
    script = f"{as_user} {command} & echo $! >/run/{name}.pid; wait $!; echo $? >/run/{name}.status"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices, open(f"/run/{name}.log", "a") as log:
        notices.bind("\0notify")
        notices.settimeout(TIMEOUT_S)
        environment = {**os.environ, "NOTIFY_SOCKET": "@notify"}
        subprocess.Popen(
            ["sh", "-c", script], env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
        while b"READY=1" not in notices.recv(4096):
            pass


if __name__ == "__main__":
    *words, service = sys.argv[1:]
    for step in {"enable --now": [start], "disable --now": [stop], "restart": [stop, start]}[" ".join(words)]:
        step(service.removeprefix("txvbcast@"))
