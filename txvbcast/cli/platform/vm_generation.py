"""Report whether a node can see its VM generation, and make QEMU's ID readable for a node without our units."""

import stat
import subprocess
from collections.abc import Sequence
from functools import partial
from typing import Final

import attrs

from txvbcast.cli.platform.hook_script import SETUP
from txvbcast.cli.platform.machine import Machine, Platform, Step
from txvbcast.config import Config
from txvbcast.errors import ConfigError
from txvbcast.runtime.machine_id import QEMU_FILE
from txvbcast.runtime.paths import exists
from txvbcast.wire.status import NodeStatus

_MODULE: Final = "qemu_fw_cfg"
_FIRMWARE: Final = f"/sys/firmware/{_MODULE}"
#: A generation file that reveals a clone, but no revert.
_INSTANCE_ID: Final = "/var/lib/cloud/data/instance-id"

_MANUAL: Final = "docs/adapters/pause.md"
_COMMAND: Final = f"{SETUP} --vm-generation"
_NO_DEVICE: Final = f"this machine has no VM generation ID from QEMU ({QEMU_FILE}); see {_MANUAL}"
_QEMU_PLATFORMS: Final = (Platform.QEMU, Platform.PROXMOX, Platform.OPENSTACK, Platform.KUBEVIRT)

_UNIT_NAME: Final = "txvbcast-vm-generation.service"
_UNIT: Final = f"/etc/systemd/system/{_UNIT_NAME}"
_UNIT_LINK: Final = f"/etc/systemd/system/basic.target.wants/{_UNIT_NAME}"
#: A restored node must read the ID before it first votes. A udev rule might run only after the node has started.
_UNIT_TEXT: Final = f"""\
# Written by '{_COMMAND}'.
[Unit]
Description=Let txvbcast read QEMU's VM generation ID
DefaultDependencies=no
After=sysinit.target
Before=basic.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=-/sbin/modprobe {_MODULE}
ExecStart=/bin/chmod 0444 {QEMU_FILE}

[Install]
WantedBy=basic.target
"""


@attrs.frozen
class Visibility:
    """Whether a node can see its VM generation.

    :ivar visible: None if that is unknown.
    :ivar sources: the files and devices from which the node reads it.
    """

    visible: bool | None
    sources: Sequence[str] = ()
    remedy: str = ""

    @property
    def text(self) -> str:
        """The verdict and the remedy, for display."""
        if self.visible:
            return f"VM generation: visible; the node notices each revert that changes {' or '.join(self.sources)}"
        verdict = "unknown" if self.visible is None else "not visible, so only the node's peers can notice a revert"
        return f"VM generation: {verdict}; {self.remedy}"


def of_status(machine: Machine, status: NodeStatus) -> Visibility:
    """Return the visibility for a running node, which reports what it can read with its own permissions."""
    adapters = [each for each in status["adapters"] if each["generation_sources"] is not None]
    if not adapters:
        return Visibility(None, remedy="the node runs no pause adapter")
    if sources := [path for each in adapters for path in each["generation_sources"] or () if path != _INSTANCE_ID]:
        return Visibility(True, sources)
    return Visibility(False, remedy="; ".join(filter(None, [adapters[0]["problem"], _remedy(machine)])))


def of_config(machine: Machine, config: Config | None) -> Visibility:
    """Return the visibility for a node that is not running."""
    may_have_source = machine.has("/dev/vmclock0", QEMU_FILE) or _may_have_device(machine)
    if config is None or may_have_source or any(each.plugin == "pause" for each in config.adapters):
        return Visibility(None, remedy="start the node to check that it can read the ID")
    return Visibility(False, remedy=_remedy(machine))


def _remedy(machine: Machine) -> str:
    is_offered = machine.platform() is not Platform.KUBEVIRT  # which has no setting for a generation ID
    if _may_have_device(machine) and (is_offered or machine.has(QEMU_FILE)):
        return f"the node's service does not make {QEMU_FILE} readable: run '{_COMMAND}'"
    if machine.platform() in _QEMU_PLATFORMS and is_offered:
        return f"give this VM a generation ID ({_MANUAL}), or run 'vbcast new-disk' after restoring a disk"
    return f"run 'vbcast new-disk' after restoring a disk, and see {_MANUAL}"


def _may_have_device(machine: Machine) -> bool:
    """Return whether QEMU's file exists, or may appear once the kernel module is loaded."""
    if machine.platform() is Platform.CONTAINER:
        return False
    return machine.has(QEMU_FILE) or (not machine.has(_FIRMWARE) and machine.platform() in _QEMU_PLATFORMS)


def grant_access(machine: Machine) -> list[Step]:
    """Return the steps that are still needed to make QEMU's file readable, now and after each boot.

    :raises ConfigError: if the machine lacks that file, or systemd.
    """
    if not _may_have_device(machine):
        raise ConfigError(_NO_DEVICE)
    if machine.is_live and not machine.has("/run/systemd/system"):
        raise ConfigError(f"--vm-generation needs systemd; make {QEMU_FILE} readable at each boot, and see {_MANUAL}")
    file, steps = machine.path(QEMU_FILE), []
    if needs_module := machine.is_live and not exists(file):
        steps.append(Step(f"load the kernel module {_MODULE}", partial(_load_module, machine)))
    if needs_module or (exists(file) and not file.stat().st_mode & stat.S_IROTH):
        steps.append(Step(f"make {QEMU_FILE} readable", partial(file.chmod, 0o444)))
    if machine.read(_UNIT) != _UNIT_TEXT or not machine.has(_UNIT_LINK):
        steps.append(Step(f"write and enable {_UNIT}", partial(_install_unit, machine)))
    return steps


def revoke_access(machine: Machine) -> list[Step]:
    """Return the steps that undo :func:`grant_access` from the next boot on. A running node keeps its access."""
    return [Step(f"remove {name}", machine.path(name).unlink) for name in (_UNIT_LINK, _UNIT) if machine.has(name)]


def _load_module(machine: Machine) -> None:
    done = subprocess.run(["/sbin/modprobe", _MODULE], capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise ConfigError(f"cannot load the kernel module {_MODULE}: {done.stderr.strip()}; see {_MANUAL}")
    if not machine.has(QEMU_FILE):
        raise ConfigError(_NO_DEVICE)


def _install_unit(machine: Machine) -> None:
    machine.write(_UNIT, _UNIT_TEXT, 0o644)
    if not machine.has(_UNIT_LINK):
        machine.path(_UNIT_LINK).parent.mkdir(mode=0o755, exist_ok=True)
        machine.path(_UNIT_LINK).symlink_to(f"../{_UNIT_NAME}")
