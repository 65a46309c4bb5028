"""The ``kubevirt`` adapter: polls a VirtualMachineInstance in the Kubernetes API for live migrations."""

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from txvbcast.adapters.management import ManagementAdapter, ManagementSettings, PlatformOperation
from txvbcast.adapters.management_api import ManagementApi
from txvbcast.adapters.options import AdapterOptions
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import AdapterContext, IChangeAdapter

#: Number of instances per page of a search, which keeps a response well below the size limit.
PAGE_ITEMS: Final = 20
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")


class _Metadata(msgspec.Struct, frozen=True):
    name: str = ""
    next_page: str = msgspec.field(name="continue", default="")


class _Firmware(msgspec.Struct, frozen=True):
    uuid: str = ""


class _Domain(msgspec.Struct, frozen=True):
    firmware: _Firmware = _Firmware()


class _Spec(msgspec.Struct, frozen=True):
    domain: _Domain = _Domain()


class _MigrationState(msgspec.Struct, frozen=True, rename="camel"):
    """The instance's latest migration. It appears when the target is being prepared, and stays after the end."""

    migration_uid: str = ""
    end_timestamp: str | None = None
    completed: bool = False
    failed: bool = False
    abort_status: str = ""

    @property
    def outcome(self) -> ChangeOutcome | None:
        if self.abort_status == "Succeeded":
            return "cancelled"
        if self.failed:
            return "failed"
        return "done" if self.completed or self.end_timestamp else None


class _Condition(msgspec.Struct, frozen=True):
    status: str = ""
    reason: str = ""


class _Status(msgspec.Struct, frozen=True, rename="camel"):
    migration_state: _MigrationState | None = None
    phase: str = ""
    conditions: list[_Condition] | None = None

    @property
    def has_fault(self) -> bool:
        return self.phase in ("Succeeded", "Failed") or _Condition("True", "PausedIOError") in (self.conditions or ())


class _Instance(msgspec.Struct, frozen=True):
    metadata: _Metadata
    spec: _Spec = _Spec()
    status: _Status = _Status()


class _InstanceList(msgspec.Struct, frozen=True):
    metadata: _Metadata
    items: list[_Instance]


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    settings = ManagementSettings.parse(given, "token_file")
    namespace, vm = given.text("namespace"), given.text_or_none("vm")
    given.finish()
    return ManagementAdapter(KubeVirt(namespace), vm, settings, context.reactor, context.timeouts)


def _checked(option: str, name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(f"{option}: expected a Kubernetes name, such as db-1, got {name!r}")
    return name


class KubeVirt:
    """The :class:`txvbcast.adapters.management.Platform` for one namespace of KubeVirt."""

    kinds = ("migrate_out",)

    def __init__(self, namespace: str, is_watcher: bool = False) -> None:
        self._is_watcher = is_watcher
        self._path = f"/apis/kubevirt.io/v1/namespaces/{_checked('namespace', namespace)}/virtualmachineinstances"

    def parse_vm(self, text: str) -> str:
        """Check an instance's name."""
        return _checked("vm", text)

    async def find(self, api: ManagementApi, uuids: Sequence[str]) -> list[str]:
        """Search the namespace's instances, and stop early if two match."""
        found: list[str] = []
        query = {"limit": str(PAGE_ITEMS)}
        while True:
            page = await _get(api, self._path, _InstanceList, **query)
            found += [each.metadata.name for each in page.items if each.spec.domain.firmware.uuid.lower() in uuids]
            if not page.metadata.next_page or len(found) > 1:
                return found
            query["continue"] = page.metadata.next_page

    async def operations(self, api: ManagementApi, vm: str) -> list[PlatformOperation]:
        """Return the instance's latest migration."""
        status = (await _get(api, f"{self._path}/{quote(vm, safe='')}", _Instance)).status
        state = status.migration_state
        if state is None or not state.migration_uid:
            return []
        unfinished: ChangeOutcome | None = "failed" if self._is_watcher and status.has_fault else None
        return [PlatformOperation(state.migration_uid, "migrate_out", state.outcome or unfinished)]


async def _get[Document](api: ManagementApi, path: str, schema: type[Document], **query: str) -> Document:
    return await api.get_json(path, schema, f"Bearer {api.secret.strip()}", **query)
