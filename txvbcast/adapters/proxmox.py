"""The ``proxmox`` adapter: polls a VM's lock in Proxmox VE for migrations and for VM snapshots with RAM.

Only the task's log shows the phases of a migration, as free text, and reading it needs ``Sys.Audit`` on the host.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from txvbcast.adapters.management import ManagementAdapter, ManagementSettings, PlatformOperation
from txvbcast.adapters.management_api import ManagementApi, SetupError, UnknownVm
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.interfaces import AdapterContext, IChangeAdapter

#: The kind of VM change for each lock.
_KINDS: Final = {"migrate": "migrate_out", "snapshot": "snapshot"}
#: The states of a guest that is off or stopped by a fault. Apart from the first, they are QEMU's run states.
_FAULTS: Final = ("stopped", "io-error", "internal-error", "guest-panicked", "watchdog")


class _Reply[Data](msgspec.Struct):
    data: Data


class _Guest(msgspec.Struct):
    """An entry of ``/cluster/resources``. Proxmox calls a host a node."""

    vmid: int
    type: str
    host: str = msgspec.field(name="node")
    status: str = ""
    lock: str = ""

    @property
    def path(self) -> str:
        return f"/nodes/{quote(self.host, safe='')}/qemu/{self.vmid}"


class _Host(msgspec.Struct):
    node: str
    status: str = ""


class _GuestConfig(msgspec.Struct):
    smbios1: str = ""

    @property
    def uuid(self) -> str:
        fields = (field.partition("=") for field in self.smbios1.split(","))
        return next((value.lower() for name, _, value in fields if name == "uuid"), "")


class _VmSnapshot(msgspec.Struct):
    snapstate: str = ""
    vmstate: bool = False


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    settings = ManagementSettings.parse(given, "token_file")
    vmid = given.number("vm", 100, 100, 999_999_999)
    given.finish()
    vm = str(vmid) if "vm" in options else None
    return ManagementAdapter(Proxmox(), vm, settings, context.reactor, context.timeouts)


class Proxmox:
    """The :class:`txvbcast.adapters.management.Platform` for Proxmox VE."""

    kinds = ("migrate_out", "snapshot")

    def __init__(self, is_watcher: bool = False) -> None:
        self._is_watcher = is_watcher
        self._uuids: dict[int, str] = {}  # of the running VMs, so that a repeated search does not query them all again

    def parse_vm(self, text: str) -> str:
        """Check a VM's ID."""
        if not re.fullmatch("[1-9][0-9]{2,8}", text):
            raise ValueError(f"vm: expected a VM's ID, such as 103, got {text!r}")
        return text

    async def find(self, api: ManagementApi, uuids: Sequence[str]) -> list[str]:
        """Search the configurations of the running VMs.

        Only a VM's own host serves its configuration. A host that has just gone down still has VMs that are listed as
        running, so the search leaves a host at its first failure.
        """
        running = [guest for guest in await _guests(api) if guest.type == "qemu" and guest.status == "running"]
        self._uuids = {guest.vmid: self._uuids[guest.vmid] for guest in running if guest.vmid in self._uuids}
        failures: dict[str, PlatformUnreachable] = {}
        for guest in running:
            if guest.vmid not in self._uuids and guest.host not in failures:
                try:
                    config = await _get(api, f"{guest.path}/config", _Reply[_GuestConfig], current="1")
                except PlatformUnreachable as error:
                    failures[guest.host] = error
                else:
                    self._uuids[guest.vmid] = config.uuid
        found = [str(vmid) for vmid, uuid in self._uuids.items() if uuid in uuids]
        if failures and not found:
            raise next(iter(failures.values()))
        return found

    async def operations(self, api: ManagementApi, vm: str) -> list[PlatformOperation]:
        """Translate the VM's lock. The other locks, such as ``backup``, do not show whether the guest is paused."""
        guest = next((guest for guest in await _guests(api) if str(guest.vmid) == vm), None)
        if guest is None:
            raise UnknownVm(f"Proxmox does not list VM {vm}; give the token VM.Audit on /vms/{vm}")
        if guest.type != "qemu":
            raise SetupError(f"guest {vm} is a container, whose pauses cannot be announced; do not watch it")
        kind = _KINDS.get(guest.lock)
        if kind is None:
            return []
        if self._is_watcher and (guest.status in _FAULTS or await _is_offline(api, guest.host)):
            return [PlatformOperation(guest.lock, kind, "failed")]
        if kind == "snapshot":
            # Without RAM, the guest agent's hook announces the VM snapshot, and can wait for an absence slot.
            snapshots = await _get(api, f"{guest.path}/snapshot", _Reply[list[_VmSnapshot]])
            if not any(each.snapstate == "prepare" and each.vmstate for each in snapshots):
                return []
        return [PlatformOperation(guest.lock, kind)]


async def _is_offline(api: ManagementApi, host: str) -> bool:
    """Return whether a host has left the cluster. The VMs of a crashed host keep their lock and their last state."""
    hosts = await _get(api, "/cluster/resources", _Reply[list[_Host]], type="node")
    return _Host(host, "offline") in hosts


async def _guests(api: ManagementApi) -> list[_Guest]:
    return await _get(api, "/cluster/resources", _Reply[list[_Guest]], type="vm")


async def _get[Data](api: ManagementApi, path: str, schema: type[_Reply[Data]], **query: str) -> Data:
    token = api.secret.strip()
    if "!" not in token or "=" not in token:
        raise SetupError("the token file must contain an API token in the form USER@REALM!ID=SECRET")
    return (await api.get_json(f"/api2/json{path}", schema, f"PVEAPIToken={token}", **query)).data
