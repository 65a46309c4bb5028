"""The ``vcenter`` adapter: polls a VM's recent tasks in vCenter for migrations and VM snapshots.

It uses four calls of the SOAP API (vim25), because the JSON form of that API needs vSphere 8.0 Update 1 and pyVmomi
blocks. vCenter sends no update notifications for ``recentTask``, so the property is polled.

The API does not define which phase or percentage of a task precedes the stun.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final
from xml.etree.ElementTree import Element, ParseError, fromstring
from xml.sax.saxutils import escape

from twisted.internet.defer import DeferredLock

from txvbcast.adapters.management import ManagementAdapter, ManagementSettings, PlatformOperation
from txvbcast.adapters.management_api import ManagementApi, SetupError, UnknownVm
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import AdapterContext, IChangeAdapter

#: The kind of VM change for each task's ``descriptionId``.
KINDS: Final[Mapping[str, str]] = {
    "VirtualMachine.createSnapshot": "snapshot",
    "VirtualMachine.createSnapshotEx": "snapshot",
    # These take no image, so a node that restarts meanwhile need not distrust its disk.
    "VirtualMachine.removeAllSnapshots": "storage",
    "VirtualMachine.consolidateDisks": "storage",
    "vm.Snapshot.remove": "storage",
    "VirtualMachine.migrate": "migrate_out",
    "VirtualMachine.relocate": "migrate_out",
    "Drm.ExecuteVMotionLRO": "migrate_out",
    "Drm.ExecuteStorageVmotionLro": "storage",
}
#: Time between two members' retries of a rejected password. By default, five failures in three minutes lock the
#: account, which the members usually share.
LOGIN_RETRY_S: Final = 60.0
#: Number of those intervals after which vCenter no longer counts a failure.
_QUIET_INTERVALS: Final = 4

_OUTCOMES: Final[dict[str, ChangeOutcome | None]] = {"running": None, "success": "done", "error": "failed"}
_COOKIE: Final = re.compile(r"vmware_soap_session=[!-:<-~]+")
_HEADERS: Final = {"Content-Type": "text/xml; charset=utf-8", "SOAPAction": '"urn:vim25/6.5"'}
_XSI: Final = "http://www.w3.org/2001/XMLSchema-instance"
_ENVELOPE: Final = (
    '<?xml version="1.0" encoding="UTF-8"?>'
    f'<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" xmlns:xsi="{_XSI}"><s:Body>'
    '<{method} xmlns="urn:vim25"><_this type="{kind}">{this}</_this>{arguments}</{method}>'
    "</s:Body></s:Envelope>"
)
#: The VM's name is requested because an expired session then shows as a fault of that property, even without tasks.
_TASKS_QUERY: Final = (
    "<specSet>"
    "<propSet><type>VirtualMachine</type><pathSet>name</pathSet><pathSet>runtime.powerState</pathSet>"
    "<pathSet>runtime.connectionState</pathSet><pathSet>runtime.question</pathSet></propSet>"
    "<propSet><type>Task</type><pathSet>info.descriptionId</pathSet><pathSet>info.state</pathSet></propSet>"
    '<objectSet><obj type="VirtualMachine">{vm}</obj><skip>false</skip><selectSet xsi:type="TraversalSpec">'
    "<type>VirtualMachine</type><path>recentTask</path><skip>false</skip></selectSet></objectSet>"
    "</specSet>"
)
_REMEDIES: Final = {
    "InvalidLogin": "; check the user name and the password",
    "NoPermission": "; give the user the Read-only role on this VM",
    "ManagedObjectNotFound": "; check the VM's ID",
}


class _Fault(PlatformUnreachable):
    """A fault that vCenter returned. Only its type is reported, because its text may repeat the request."""

    def __init__(self, method: str, name: str) -> None:
        self.name = name.rpartition(":")[2].removesuffix("Fault")[:80]
        super().__init__(f"vCenter rejected {method} with the fault {self.name!r}{_REMEDIES.get(self.name, '')}")


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    settings = ManagementSettings.parse(given, "password_file")
    user, vm = given.text("user"), given.text_or_none("vm")
    given.finish()
    delays_s = login_delays_s(context.node_id, context.members.values())
    platform = VCenter(user, context.timeouts.seconds, delays_s)
    return ManagementAdapter(platform, vm, settings, context.reactor, context.timeouts)


def login_delays_s(node_id: int, members: Collection[int]) -> tuple[float, float]:
    """Return the delays before the first and each later retry of a rejected password, so that members take turns."""
    position = sum(each < node_id for each in members)
    return LOGIN_RETRY_S * (_QUIET_INTERVALS + position), LOGIN_RETRY_S * max(_QUIET_INTERVALS, len(members))


class VCenter:
    """The :class:`txvbcast.adapters.management.Platform` for vCenter.

    It keeps one session for as long as possible, which the adapters of several VMs can share.
    """

    kinds = ("migrate_out", "snapshot", "storage")

    def __init__(
        self, user: str, seconds: Callable[[], float], delays_s: tuple[float, float], is_watcher: bool = False
    ) -> None:
        self._is_watcher = is_watcher
        self._user = user
        self._first_delay_s, self._later_delay_s = delays_s
        self._seconds = seconds
        self._cookie = ""
        self._services = Element("returnval")
        self._rejected_password = ""
        self._retry_at_s = 0.0
        self._session = DeferredLock()

    def parse_vm(self, text: str) -> str:
        """Check a VM's managed object ID."""
        if not re.fullmatch(r"vm-[0-9]+", text):
            raise ValueError(f"vm: expected a managed object ID, such as vm-42, got {text!r}")
        return text

    async def find(self, api: ManagementApi, uuids: Sequence[str]) -> list[str]:
        """Look the VM up by its BIOS UUID."""
        for uuid in uuids:
            arguments = f"<uuid>{uuid}</uuid><vmSearch>true</vmSearch>"
            if vm := (await self._query(api, "searchIndex", "FindByUuid", arguments)).findtext("{*}returnval"):
                return [vm]
        return []

    async def operations(self, api: ManagementApi, vm: str) -> list[PlatformOperation]:
        """Return the VM's recent tasks that can pause it, except queued ones, which may wait for a long time."""
        query = _TASKS_QUERY.format(vm=escape(vm))
        try:
            result = await self._query(api, "propertyCollector", "RetrieveProperties", query)
        except _Fault as fault:
            if fault.name == "ManagedObjectNotFound":
                raise UnknownVm(str(fault)) from fault
            if fault.name in _REMEDIES:
                raise SetupError(str(fault)) from fault
            raise
        objects = {
            content.findtext("{*}obj", ""): {
                each.findtext("{*}name"): each.findtext("{*}val", "") for each in content.iterfind("{*}propSet[{*}val]")
            }
            for content in result.iterfind("{*}returnval")
        }
        if vm not in objects:
            raise UnknownVm(f"vCenter does not list VM {vm!r}{_REMEDIES['NoPermission']}")
        unfinished: ChangeOutcome | None = "failed" if self._is_watcher and _has_fault(objects[vm]) else None
        return [
            PlatformOperation(task, KINDS[info["info.descriptionId"]], _OUTCOMES[info["info.state"]] or unfinished)
            for task, info in objects.items()
            if info.get("info.descriptionId") in KINDS and info.get("info.state") in _OUTCOMES
        ]

    async def _query(self, api: ManagementApi, service: str, method: str, arguments: str) -> Element:
        """Call a method that needs a session, and log in first if there is none or it has expired."""
        async with self._session:  # otherwise, the adapters that share it would each log in
            if self._cookie:
                try:
                    return await self._call(api, self._service(service), method, arguments)
                except _Fault as fault:
                    if fault.name != "NotAuthenticated":
                        raise
            await self._log_in(api)
            return await self._call(api, self._service(service), method, arguments)

    async def _log_in(self, api: ManagementApi) -> None:
        self._cookie = ""
        if api.secret == self._rejected_password and self._seconds() < self._retry_at_s:
            raise _Fault("Login", "InvalidLogin")
        self._services = await self._call(api, ("ServiceInstance", "ServiceInstance"), "RetrieveServiceContent", "")
        arguments = f"<userName>{escape(self._user)}</userName><password>{escape(api.secret)}</password>"
        try:
            await self._call(api, self._service("sessionManager"), "Login", arguments)
        except _Fault as fault:
            if fault.name == "InvalidLogin":
                delay_s = self._later_delay_s if api.secret == self._rejected_password else self._first_delay_s
                self._rejected_password, self._retry_at_s = api.secret, self._seconds() + delay_s
            raise

    def _service(self, name: str) -> tuple[str, str]:
        """Return the type and ID of a managed object in vCenter's service content."""
        return name[0].upper() + name[1:], self._services.findtext(f"{{*}}returnval/{{*}}{name}", "")

    async def _call(self, api: ManagementApi, target: tuple[str, str], method: str, arguments: str) -> Element:
        request = _ENVELOPE.format(method=method, kind=target[0], this=escape(target[1]), arguments=arguments)
        headers = {**_HEADERS, "Cookie": self._cookie} if self._cookie else _HEADERS
        response = await api.request("/sdk", headers, body=request.encode(), also=(500,))
        result = _parse(response.body)
        if result is not None and result.tag.endswith("}Fault"):
            detail = result.find("{*}detail/*")
            raise _Fault(method, "unknown" if detail is None else detail.tag.rpartition("}")[2])
        if result is None or not result.tag.endswith(f"}}{method}Response"):
            raise PlatformUnreachable(
                f"{response.request_line} returned an invalid response to {method}; check the URL"
            )
        if (missing := result.find("{*}returnval/{*}missingSet/{*}fault/{*}fault")) is not None:
            raise _Fault(method, missing.get(f"{{{_XSI}}}type", "unknown"))
        for header in response.headers.getRawHeaders(b"set-cookie", []):
            if cookie := _COOKIE.match(header.decode("latin-1")):
                self._cookie = cookie[0]
        return result


def _has_fault(vm: Mapping[str | None, str]) -> bool:
    """Return whether a VM is off, has lost its host or its storage, or is blocked by a question, as on a full disk."""
    is_cut_off = vm.get("runtime.connectionState") in ("disconnected", "inaccessible")
    return is_cut_off or vm.get("runtime.powerState") == "poweredOff" or "runtime.question" in vm


def _parse(body: bytes) -> Element | None:
    """Return the content of a SOAP envelope, or None if it is invalid."""
    try:
        text = body.decode()
        # SOAP forbids a DTD, whose entities could expand far beyond the size limit. NUL would select UTF-16.
        return None if "<!DOCTYPE" in text or "\0" in text else fromstring(text).find("{*}Body/*")
    except ValueError, ParseError:
        return None
