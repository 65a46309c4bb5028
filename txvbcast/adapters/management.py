"""The polling adapter that ``proxmox``, ``vcenter`` and ``kubevirt`` share.

A management API shows that an operation is running, but not when it will pause the guest or for how long. The absence
therefore covers the whole operation, and is extended while the polls succeed.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

import attrs
from twisted.internet import defer
from zope.interface import implementer

from txvbcast.adapters import smbios
from txvbcast.adapters.guest_sink import report_reconciled
from txvbcast.adapters.management_api import ApiFiles, ApiSettings, ManagementApi, NotFound, SetupError, read_secret
from txvbcast.adapters.operation_limit import OperationLimit
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import PlatformAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.core.base.notice import Notice
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import IChangeAdapter, IChangeSink
from txvbcast.node.absence.extension import Extension
from txvbcast.node.absence.policy import COPY
from txvbcast.runtime.disk_calls import DiskCalls

#: Time limit for one poll, which may have to search many VMs. Each request has a much shorter timeout of its own.
POLL_S_MAX: Final = 300.0


@attrs.frozen
class PlatformOperation:
    """A platform operation that can pause the VM.

    :ivar outcome: ``done``, ``cancelled`` or ``failed``, or None while the operation is running.
    """

    source_id: str
    kind: str
    outcome: ChangeOutcome | None = None


class Platform(Protocol):
    """The queries of one management API. They raise :class:`PlatformUnreachable` on failure."""

    @property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of VM change that the platform reports."""

    def parse_vm(self, text: str) -> str:
        """Return a VM's identifier in the platform's spelling.

        :raises ValueError: it is malformed.
        """

    async def find(self, api: ManagementApi, uuids: Sequence[str]) -> list[str]:
        """Return the identifiers of the VMs that have one of these SMBIOS UUIDs."""

    async def operations(self, api: ManagementApi, vm: str) -> list[PlatformOperation]:
        """Return the VM's operations. One that is no longer listed counts as done.

        For a watcher, an operation counts as failed while its guest is off or stopped by a fault, which must not look
        planned. A node in that guest ignores such a state: it is running, so the platform's view is out of date.

        :raises NotFound: the platform has no such VM.
        """


@attrs.frozen
class ManagementSettings:
    """The options that all management API adapters have."""

    api: ApiSettings
    interval_s: float
    length_s: float
    limit_s: float

    @classmethod
    def parse(cls, given: AdapterOptions, secret_option: str) -> ManagementSettings:
        """Read the options. ``secret_option`` is the one that names the credential's file."""
        api = ApiSettings.parse(given, secret_option)
        interval_s = given.duration_s("interval", "1s", least_s=0.01)
        length_s = given.duration_s("length", "60s", least_s=2 * interval_s)
        return cls(api, interval_s, length_s, given.duration_s("limit", "30m"))


@implementer(IChangeAdapter)
class ManagementAdapter(PlatformAdapter):
    """An adapter that polls a management API for the operations on one VM.

    :param vm: the platform's identifier of the VM, or None to find the VM by its SMBIOS UUID.
    :param timeouts: the reactor for timers and requests.
    """

    policy = COPY

    def __init__(
        self, platform: Platform, vm: str | None, settings: ManagementSettings, reactor: Any, timeouts: Any
    ) -> None:
        self.kinds = platform.kinds
        self._platform = platform
        self._vm = None if vm is None else platform.parse_vm(vm)
        self._searches = vm is None
        self._settings = settings
        self._timeouts = timeouts
        self._disk = DiskCalls(reactor)
        self._poller = Poller(timeouts, self._poll, settings.interval_s, POLL_S_MAX, self._on_lost)
        self._api: ManagementApi | None = None
        self._limit = OperationLimit(settings.limit_s, timeouts.seconds)

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        self._poller.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        self._poller.stop()

    def extension(self, source_id: str, notice: Notice, is_connected: bool) -> Extension | None:
        """Extend an operation for as long as the polls show it."""
        return Extension.ahead(self._settings.length_s) if is_connected else None

    async def setup_problem(self) -> str:
        """Query the platform once, before :meth:`start`. Return the problem if it is one of the set-up."""
        try:
            await self._operations(await self._open())
        except PlatformUnreachable as error:
            problem = self._close(str(error))
            return problem if isinstance(error, SetupError) else ""
        return ""

    async def _open(self) -> ManagementApi:
        """Return the client with the current credential, because a rotated one may soon expire."""
        settings = self._settings.api
        if self._api is None:
            files = await self._disk.run(lambda: ApiFiles.read(settings))
            self._api = ManagementApi(self._timeouts, settings, files)
        else:
            with suppress(SetupError, defer.TimeoutError):  # the last credential may still work
                reading = self._disk.run(lambda: read_secret(settings.secret_file))
                self._api.secret = await reading.addTimeout(self._settings.interval_s, self._timeouts)
        return self._api

    def _close(self, problem: str) -> str:
        """Forget the files, because they may have been replaced. Return ``problem`` without the credential."""
        api, self._api = self._api, None
        return problem.replace(api.secret, "***") if api else problem

    def _on_lost(self, problem: str) -> None:
        self._sink.lost(self._close(problem))

    async def _poll(self) -> None:
        try:
            operations = await self._operations(await self._open())
        except NotFound:
            for source_id in self._sink.in_progress():
                self._sink.end(source_id, "failed")
            raise
        self._sink.connected(f"VM {self._vm} at {self._settings.api.url}")
        self._report(operations)

    async def _operations(self, api: ManagementApi) -> list[PlatformOperation]:
        if self._vm is not None:
            try:
                return await self._platform.operations(api, self._vm)
            except NotFound:  # a VM gets a new identifier when it is restored or registered again
                if not self._searches:
                    raise
        self._vm = await self._find(api)
        return await self._platform.operations(api, self._vm)

    async def _find(self, api: ManagementApi) -> str:
        uuids = await self._disk.run(smbios.read_uuids)
        found = await self._platform.find(api, uuids)
        if not found:
            raise PlatformUnreachable(
                f"found no VM with the SMBIOS UUID {uuids[0]}; allow the credential to read it, or set the option vm"
            )
        if len(found) > 1:
            raise PlatformUnreachable(
                f"VMs {found[0]!r} and {found[1]!r} both have the SMBIOS UUID {uuids[0]}; set the option vm"
            )
        return found[0]

    def _report(self, operations: Sequence[PlatformOperation]) -> None:
        running = {each.source_id: each.kind for each in operations if each.outcome is None}
        outcomes = {each.source_id: each.outcome for each in operations}
        facts = {"expected_s": self._settings.length_s}
        # Begin before ending, so that the node stays absent between two consecutive operations.
        for source_id in self._limit.enforce(self._sink, running):
            if source_id not in self._sink.in_progress():
                self._sink.begin(running[source_id], facts, source_id, False)
        for source_id in self._sink.in_progress():
            if source_id not in running:
                self._sink.end(source_id, outcomes.get(source_id) or "done")
        report_reconciled(self._sink)
