"""Build the guest's image, and run the lab in its own namespaces."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Final

from tests import ROOT, debian_package
from tests.adapters import libvirt_daemons
from tests.blackbox import machine
from tests.cluster import debian_guest
from tests.cluster.guest_backup import log
from tests.guest.hosts import AS_NOBODY
from tests.guest.lab import RESULTS

#: Names a directory that keeps the image between runs. The guest then has the package of the run that built it.
IMAGE_VARIABLE: Final = "TXVBCAST_GUEST_IMAGE"

#: As process 1, the shell reaps QEMU, which detaches from libvirtd. libvirt would wait for a zombie to exit.
_INIT: Final = ("sh", "-c", '"$@"; exit $?', "sh")


def lack() -> str:
    """Return why this machine cannot run the lab, or an empty string if it can."""
    if os.geteuid() != 0:
        return "only root can run libvirt's system daemon"
    programs = (*debian_guest.PROGRAMS, "dpkg-deb", "hostname", "nsenter")
    if missing := [name for name in programs if shutil.which(name) is None]:
        return f"not installed: {', '.join(missing)}"
    if not Path("/dev/net/tun").exists():
        return "/dev/net/tun does not exist, so the guest can have no network"
    if why := libvirt_daemons.missing() or machine.lack("namespaces"):
        return why
    why = machine.failure([*AS_NOBODY, libvirt_daemons.VBCAST, "--version"])
    return why and f"an unprivileged user cannot run this checkout: {why}"


def _build_image(image: Path) -> None:
    log(f"building the package and the guest in {image}")
    image.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=image) as name:
        debian_guest.build_image(Path(name), debian_package.build(Path(name)))
        for file in ("vmlinuz", "initrd.img", "disk.img"):  # the disk is last, because it marks a complete image
            Path(name, file).replace(image / file)


def run_lab(directory: Path, trials: Sequence[str], output: IO[str]) -> tuple[int, list[dict[str, Any]]]:
    """Run trials, and return the lab's exit code and the results of the trials that it finished.

    :param directory: an empty directory for the logs.
    :param trials: a ``MODE:OPERATION`` for each trial.
    :param output: the file for the lab's progress and errors.
    """
    (directory / RESULTS).touch()
    with tempfile.TemporaryDirectory(dir=directory) as temporary:
        image = Path(os.environ.get(IMAGE_VARIABLE) or temporary).absolute()
        if (image / "disk.img").exists():
            log(f"reusing the guest in {image}, whose package may be older than this checkout")
        else:
            _build_image(image)
        lab = (sys.executable, "-m", "tests.guest.lab", str(image), str(directory), *trials)
        command = machine.isolated(*_INIT, *lab)
        done = subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    return done.returncode, [json.loads(line) for line in (directory / RESULTS).read_text().splitlines()]
