"""Form a cluster of the guest and two plain processes, and run trials. ``python -m tests.guest`` starts this program.

Its arguments are the image, a directory, and a ``MODE:OPERATION`` for each trial.
"""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final

import attrs

from tests.adapters.libvirt_daemons import VBCAST
from tests.cluster.debian_guest import ADDRESS, PYTHON, UUID
from tests.cluster.guest_backup import log
from tests.guest import holder
from tests.guest.domain import OPERATIONS, Guest, mount_storage
from tests.guest.hosts import Host, prepare_machine
from tests.guest.rollback import ROLLBACKS, Peers, roll_back
from tests.guest.trial import LEASE, RENEWED, fill_disk, measure

SILENT, WATCHED = MODES = ("silent", "watched")
#: The trials that run under load, while the guest holds a lease.
PAUSES: Final[dict[str, Callable[[Guest], float | None]]] = {**OPERATIONS, "full_disk": fill_disk}
#: The file that gets a JSON object for each trial.
RESULTS: Final = "results.jsonl"

#: The emulated guest would otherwise give up mastership, or not get it back, because it is short of CPU.
_SETTINGS: Final = "master: {leave_when_starved: false, handback_delay: 1s}"
#: The guest is first, because a watcher must not announce a pause through the guest concerned.
_NODES: Final = f"{ADDRESS}:8412,192.0.2.2:8422,192.0.2.3:8432"


def _vbcast(words: str) -> str:
    """Run a command as the administrator, through node 2's local socket."""
    return subprocess.check_output([VBCAST, "--node", "127.0.0.1:8422", *words.split()], text=True)


class Lab:
    """Two hosts, and a cluster with default heartbeats whose node 1 runs in a guest on them."""

    def __init__(self, image: Path, directory: Path) -> None:
        prepare_machine()
        mount_storage(directory)
        self._directory = directory
        self._ca = self._token = ""
        self.hosts = Host(directory / "host1"), Host(directory / "host2")
        self.guest = Guest(image, directory, *self.hosts)
        self.peers = Peers(directory / "nodes")

    def form_cluster(self) -> None:
        """Start the nodes, install the lease's holder, and create the watchers' user."""
        run = self.guest.run
        self.guest.wait_for_boot()
        run(f"vbcast create --host {ADDRESS} --setup-platform --no-start")
        run(f"echo '{_SETTINGS}' >>/etc/txvbcast/node1.yaml; systemctl enable --now txvbcast@node1")
        # Under emulation, the timer's command would compete for the guest's only CPU throughout the first trial.
        run("systemctl stop txvbcast-renew@node1.timer")
        self.peers.join(self.guest)
        program = shlex.quote(Path(holder.__file__).read_text())
        unit = shlex.quote(f"[Service]\nExecStart={PYTHON} /root/holder.py {LEASE} {RENEWED}\n")
        run(f"printf %s {program} >/root/holder.py; printf %s {unit} >/etc/systemd/system/holder.service")
        for words in ("role add watchers", "role allow watchers announce node1", "user add watcher --role watchers"):
            _vbcast(words)
        self._token = max(_vbcast("user token watcher").split(), key=len)
        self._ca = run("cat /etc/txvbcast/certs/ca.pem")

    @contextmanager
    def watchers(self) -> Iterator[None]:
        """Run a watcher on each host."""
        with ExitStack() as stack:
            for host in self.hosts:
                stack.enter_context(host.watcher(_NODES, self._ca, self._token, f"{UUID}=node1"))
            yield

    def run_trial(self, mode: str, operation: str) -> None:
        log(f"starting the trial {mode}:{operation}")
        if operation in ROLLBACKS:
            self.guest.run("systemctl stop holder")  # its writes would show the node that it has been rolled back
            result = roll_back(self.guest, self.peers, ROLLBACKS[operation])
            log(result)
        else:
            self.guest.set_genid(False)
            self.guest.run("systemctl start holder")
            result = measure(partial(PAUSES[operation], self.guest))
            log("\n    ".join(["timeline:", *result.timeline]))
        with (self._directory / RESULTS).open("a") as file:
            file.write(json.dumps({"mode": mode, "operation": operation, **attrs.asdict(result)}) + "\n")


def main(image: str, directory: str, *trials: str) -> None:
    if os.getppid() != 1 or subprocess.check_output(["ip", "link", "show", "up"]):
        sys.exit("this program needs its own namespaces; run 'python -m tests.guest' instead")
    for name in [name for name in os.environ if name.startswith("VBCAST_") and name != "VBCAST_ROOT"]:
        del os.environ[name]
    lab = Lab(Path(image), Path(directory))
    try:
        lab.form_cluster()
        for mode, group in groupby((trial.split(":") for trial in trials), key=lambda trial: trial[0]):
            with lab.watchers() if mode == WATCHED else nullcontext():
                for _, operation in group:
                    lab.run_trial(mode, operation)
    finally:
        lab.guest.end()


if __name__ == "__main__":
    main(*sys.argv[1:])
