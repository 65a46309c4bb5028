"""Inspect, install and remove the freeze hook of the QEMU guest agent and of VMware Tools."""

import json
import os
import re
import subprocess
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import attrs

from txvbcast.admin_client.local_trust import user_name
from txvbcast.cli.absences.freeze_hook import LIMIT_VARIABLE
from txvbcast.cli.absences.installation import owner_of
from txvbcast.cli.platform.hook_script import LIMITS, MARK, SETUP, HookScript
from txvbcast.cli.platform.machine import AGENT_PORT, Machine, Platform, Step
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import exists

RUN_SETUP: Final = f"run '{SETUP}'"
MANUAL: Final = "docs/operations/planned-pauses.md"

_CALLS_HOOK: Final = r"""(?m)^[^#\n]*\bvbcast['"]? +hook +(?!libvirt)"""

_QEMU_CONF: Final = "/etc/qemu/qemu-ga.conf"
_QEMU_SYSCONFIG: Final = "/etc/sysconfig/qemu-ga"
_QEMU_DISPATCHERS: Final = ("/etc/qemu-ga/fsfreeze-hook", "/etc/qemu/fsfreeze-hook")
_QEMU_SCRIPT: Final = "/etc/qemu/fsfreeze-hook.d/txvbcast"
_QEMU_SERVICE: Final = "qemu-guest-agent"
_QEMU_KEY: Final = f"fsfreeze-hook={_QEMU_SCRIPT}\n"
_QEMU_GROUP: Final = f"{MARK}\n[general]\n"
#: The values by which QEMU's dispatcher finds the directory beside itself. The second follows symbolic links.
_BESIDE, _BESIDE_TARGET = '$(dirname -- "$0")/fsfreeze-hook.d', '$(dirname -- "$(realpath $0)")/fsfreeze-hook.d'
_RESTART_S: Final = 120.0
_UNCONFINED: Final = "virt_qemu_ga_run_unconfined"

_VMWARE_SCRIPT: Final = "/etc/vmware-tools/backupScripts.d/txvbcast"
_VMWARE_CONF: Final = "/etc/vmware-tools/tools.conf"


class GuestAgent(Protocol):
    """A program in the guest that runs hooks around a freeze."""

    @property
    def name(self) -> str:
        """The agent's display name."""

    @property
    def script(self) -> str:
        """The path of the script that runs ``vbcast hook`` for the agent, or that would do so."""

    def remedy(self) -> str:
        """Return what to do so that the agent runs ``vbcast hook``, or an empty string if it does."""

    def install(self, script: HookScript) -> list[Step]:
        """Return the steps that make the agent run ``script``, as far as that touches no other hook."""

    def remove(self) -> list[Step]:
        """Return the steps that undo :meth:`install`."""


def agent_of(machine: Machine, platform: Platform) -> GuestAgent | None:
    """Return the guest agent that the platform uses for backups, if it has one with hooks."""
    if platform is Platform.VMWARE:
        return VmwareTools(machine)
    if platform in (Platform.QEMU, Platform.PROXMOX, Platform.OPENSTACK, Platform.KUBEVIRT):
        return QemuAgent(machine)
    return None


def cloud_script(machine: Machine, platform: Platform) -> str:
    """Return the user's script for Azure Backup or Google's snapshots if it runs the hook, or an empty string."""
    path = "/etc/google/snapshots/pre.sh" if platform is Platform.GCE else ""
    if platform is Platform.AZURE:
        with suppress(ValueError, LookupError, TypeError):
            path = str(json.loads(machine.read("/etc/azure/VMSnapshotScriptPluginConfig.json"))["preScriptLocation"])
    return path if _calls_hook(machine, path) else ""


def script_advice(machine: Machine, platform: Platform, path: str) -> str:
    """Return what to do if a working script is outdated, may wait too long or runs a user's files as root."""
    text, limit = machine.read(path), LIMITS.get(platform)
    lacks_limit = limit is not None and not re.search(f"{LIMIT_VARIABLE}|--limit", text)
    if script := HookScript.parse(text):
        is_outdated = text == script.outdated_text
        return RUN_SETUP if is_outdated or lacks_limit or script.owner != owner_of(script.program) else ""
    return f"set {LIMIT_VARIABLE}={limit} for 'vbcast hook' in {path}" if lacks_limit else ""


def selinux_advice(machine: Machine) -> str:
    """Return what to do if SELinux confines the hooks of the QEMU guest agent, or an empty string."""
    enforcing, allowed = (
        machine.read(f"/sys/fs/selinux/{each}")[:1] for each in ("enforce", f"booleans/{_UNCONFINED}")
    )
    if (enforcing, allowed) != ("1", "0"):
        return ""
    return f"SELinux may keep the guest agent's hook from reaching the node; run 'setsebool -P {_UNCONFINED} on'"


def _calls_hook(machine: Machine, path: str) -> bool:
    return machine.can_run(path) and re.search(_CALLS_HOOK, machine.read(path)) is not None


def _is_ours(machine: Machine, path: str) -> bool:
    return MARK in machine.read(path)


def _is_foreign(machine: Machine, path: str) -> bool:
    return machine.has(path) and not _is_ours(machine, path)


def _script_remedy(machine: Machine, path: str) -> str:
    if _is_foreign(machine, path):
        return "" if _calls_hook(machine, path) else f"rename {path}, which is someone else's hook, and {RUN_SETUP}"
    script = HookScript.parse(machine.read(path))
    return "" if script and machine.can_run(path) and os.path.exists(script.program) else RUN_SETUP


def _write_script(machine: Machine, path: str, script: HookScript) -> list[Step]:
    if _is_foreign(machine, path) or machine.read(path) == script.text and machine.can_run(path):
        return []
    action = f"write {path}"
    if script.account:
        action += f" for the node of user {user_name(script.account)}"
    if script.owner:
        action += f", to run as {user_name(script.owner)}, who owns this installation"
    return [Step(action, partial(machine.write, path, script.text, 0o755))]


def _remove_script(machine: Machine, path: str) -> list[Step]:
    return [Step(f"remove {path}", machine.path(path).unlink)] if _is_ours(machine, path) else []


def _ini_value(text: str, group: str, key: str) -> str:
    """Return the last value of a key in a GLib key file, in which a group may be repeated."""
    current = value = ""
    for line in map(str.strip, text.splitlines()):
        name, _, rest = line.partition("=")
        if line.startswith("["):
            current = line
        elif current == f"[{group}]" and name.strip() == key:
            value = rest.strip()
    return value


@attrs.frozen
class VmwareTools:
    """VMware Tools, which runs every file in ``backupScripts.d`` around a quiesced VM snapshot."""

    machine: Machine
    name = "VMware Tools"
    script = _VMWARE_SCRIPT

    def remedy(self) -> str:
        """See :meth:`GuestAgent.remedy`."""
        if not self.machine.has_program("vmtoolsd"):
            return f"install open-vm-tools, and {RUN_SETUP}"
        if _ini_value(self.machine.read(_VMWARE_CONF), "vmbackup", "execScripts") in ("false", "0"):
            return f"remove execScripts=false from {_VMWARE_CONF}, which disables all backup scripts"
        return _script_remedy(self.machine, _VMWARE_SCRIPT)

    def install(self, script: HookScript) -> list[Step]:
        """See :meth:`GuestAgent.install`."""
        return _write_script(self.machine, _VMWARE_SCRIPT, script) if self.machine.has_program("vmtoolsd") else []

    def remove(self) -> list[Step]:
        """See :meth:`GuestAgent.remove`."""
        return _remove_script(self.machine, _VMWARE_SCRIPT)


@attrs.frozen
class QemuAgent:
    """The QEMU guest agent, which runs a single hook. That is usually a dispatcher, which runs a directory of scripts.

    If the agent has no hook, it is pointed directly at our script, because enabling the dispatcher would also activate
    the other scripts. Ours is in the dispatcher's directory anyway, so that it keeps working if that is enabled later.
    """

    machine: Machine
    name = "the QEMU guest agent"

    @property
    def script(self) -> str:
        """See :attr:`GuestAgent.script`."""
        hook = self._hook()
        return self._script_for(hook) or hook

    def remedy(self) -> str:
        """See :meth:`GuestAgent.remedy`."""
        machine, hook = self.machine, self._hook()
        if not machine.has_program("qemu-ga"):
            return f"install qemu-guest-agent, and {RUN_SETUP}"
        script = self._script_for(hook)
        if script is None and not machine.can_run(hook):
            return f"the guest agent's hook, {hook}, is not a program; correct or remove that setting, and {RUN_SETUP}"
        if script is None and not _calls_hook(machine, hook):
            return f"""add this line to the guest agent's hook, {hook}: vbcast hook "$1" || true"""
        if script is not None and (problem := _script_remedy(machine, script)):
            return problem
        if not hook:
            return f"set {_QEMU_KEY.strip()} in {_QEMU_CONF}" if _is_foreign(machine, _QEMU_SCRIPT) else RUN_SETUP
        if not machine.has(AGENT_PORT):
            return "enable the guest agent in the VM's settings, and restart the VM"
        # Other users may not see root's processes.
        if machine.has("/proc/1") and machine.command_line("qemu-ga") is None:
            return f"start the service {_QEMU_SERVICE}"
        return ""

    def install(self, script: HookScript) -> list[Step]:
        """See :meth:`GuestAgent.install`."""
        machine, hook = self.machine, self._hook()
        path = self._script_for(hook)
        if path is None or not machine.has_program("qemu-ga") or _is_foreign(machine, path):
            return []
        steps = _write_script(machine, path, script)
        if not hook:
            text = machine.read(_QEMU_CONF)
            text += "\n" if text and not text.endswith("\n") else ""
            steps.append(self._configure(f"set {_QEMU_KEY.strip()} in", text + _QEMU_GROUP + _QEMU_KEY))
        return steps

    def remove(self) -> list[Step]:
        """See :meth:`GuestAgent.remove`. The agent stops using the script before it is removed."""
        steps, before = [], self.machine.read(_QEMU_CONF)
        if _QEMU_KEY in before and not _is_foreign(self.machine, _QEMU_SCRIPT):
            text = re.sub(f"(?m)^{re.escape(_QEMU_KEY)}", "", before).removesuffix(_QEMU_GROUP)
            if text != before:
                steps.append(self._configure("remove fsfreeze-hook from", text))
        paths = {_QEMU_SCRIPT, *filter(None, map(self._script_for, (self._hook(), *_QEMU_DISPATCHERS)))}
        if self._argument() == _QEMU_SCRIPT or self._hook() == _QEMU_SCRIPT and not steps:
            paths.remove(_QEMU_SCRIPT)  # the user has configured it, and backups would fail without it
        return steps + [step for path in sorted(paths) for step in _remove_script(self.machine, path)]

    def _hook(self) -> str:
        """Return the path of the agent's hook, or an empty string if it has none."""
        return self._argument() or _ini_value(self.machine.read(_QEMU_CONF), "general", "fsfreeze-hook")

    def _argument(self) -> str:
        """Return the hook on the agent's command line, which overrides its configuration file."""
        words = self.machine.command_line("qemu-ga")
        if words is None:
            values = re.findall(r"(?m)^[ \t]*FSFREEZE_HOOK_PATHNAME=(.*)", self.machine.read(_QEMU_SYSCONFIG))
            words = ["-F" + value.strip("\"' ") for value in values]
        found = [match[1] for word in words if (match := re.fullmatch("(?:-[dvr]*F|--fsfreeze-hook=?)(.*)", word))]
        if not found:
            return ""
        return found[-1] or next(filter(self.machine.has, _QEMU_DISPATCHERS), _QEMU_DISPATCHERS[-1])

    def _script_for(self, hook: str) -> str | None:
        """Return the path at which ``hook`` runs our script, or None unless it is that script or QEMU's dispatcher."""
        if hook in ("", _QEMU_SCRIPT):
            return _QEMU_SCRIPT
        text = self.machine.read(hook)
        values = re.findall(r"(?m)^[^#\n]*\bFSFREEZE_D=(.*?)\s*$", text)
        if not self.machine.can_run(hook) or not re.search(r'(?m)^[ \t]*for \w+ in "\$FSFREEZE_D"/\*', text):
            return None
        if values == [_BESIDE_TARGET]:
            hook = "/" + os.path.relpath(self.machine.path(hook).resolve(), self.machine.root)
        elif values != [_BESIDE]:
            return None
        return f"{os.path.dirname(hook)}/fsfreeze-hook.d/txvbcast"

    def _configure(self, action: str, text: str) -> Step:
        """Return the step that replaces the agent's configuration and restarts it, or on failure does neither."""
        machine = self.machine
        restarts = machine.is_live and machine.command_line("qemu-ga") is not None

        def store(content: str) -> None:
            if content:
                machine.write(_QEMU_CONF, content)
            else:
                machine.path(_QEMU_CONF).unlink()

        def apply() -> None:
            path = machine.path(_QEMU_CONF)
            before = os.fsdecode(path.read_bytes()) if exists(path) else ""
            store(text)
            if restarts and (problem := self._restart()):
                store(before)
                raise ConfigError(f"cannot restart {_QEMU_SERVICE}, so {_QEMU_CONF} is unchanged: {problem}")

        return Step(f"{action} {_QEMU_CONF}" + f", and restart {_QEMU_SERVICE}" * restarts, apply)

    def _restart(self) -> str:
        """Restart the agent. Return the error, or an empty string."""
        has_systemd = self.machine.has("/run/systemd/system")
        command = ["systemctl", "restart", _QEMU_SERVICE] if has_systemd else ["service", _QEMU_SERVICE, "restart"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_RESTART_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        # If the command was started through the agent, the restart terminates it.
        return (" ".join(done.stderr.split()) or f"exit status {done.returncode}") if done.returncode > 0 else ""
