"""Create the adapters that a watcher runs, one for each guest."""

import socket
from collections.abc import Collection, Mapping
from typing import Any

import attrs
from twisted.internet.defer import Deferred

from txvbcast.adapters.kubevirt import KubeVirt
from txvbcast.adapters.management import ManagementAdapter, ManagementSettings, Platform
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.proxmox import Proxmox
from txvbcast.adapters.vcenter import VCenter, login_delays_s
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.watcher.sources import LIBVIRT, host_label


@attrs.frozen
class GuestAdapters:
    """The adapters of one watcher, not yet started.

    :ivar platform: a key of :data:`txvbcast.watcher.sources.PLATFORM_KINDS`.
    :ivar host: the host's label in the sources, or an empty string if the platform reports for all of its hosts.
    :ivar by_guest: the :class:`txvbcast.interfaces.IChangeAdapter` of each guest.
    """

    platform: str
    host: str
    by_guest: Mapping[str, Any]

    async def check(self) -> None:
        """Query a management API for the guests. The adapters later log a problem that only some guests have.

        :raises CommandError: if the set-up lets the watcher see no guest.
        """
        adapters = (each for each in self.by_guest.values() if isinstance(each, ManagementAdapter))
        queries = [Deferred.fromCoroutine(each.setup_problem()) for each in adapters]
        problems = []
        try:
            for query in queries:
                problems.append(await query)
                if not problems[-1]:
                    return  # vCenter's queries take turns, so a silent one would cost a timeout for each guest
        finally:
            for query in reversed(queries):
                query.addErrback(lambda _: None).cancel()
        if problems:
            raise CommandError("forbidden", f"cannot watch {self.platform}: {problems[0]}")


def libvirt_adapters(uri: str, guests: Collection[str], reactor: Any) -> GuestAdapters:
    """Return the adapters for the guests of one libvirt daemon."""
    from txvbcast.adapters.libvirt.adapter import LibvirtAdapter  # imported late: it needs libvirt's module
    from txvbcast.adapters.libvirt.settings import watcher_settings

    adapters = {guest: LibvirtAdapter(watcher_settings(uri, guest), reactor) for guest in guests}
    return GuestAdapters(LIBVIRT, host_label(socket.gethostname(), uri), adapters)


def management_adapters(
    name: str, options: Mapping[str, object], guests: Collection[str], reactor: Any
) -> GuestAdapters:
    """Return the adapters for a management API. They share one :class:`Platform`, and with it vCenter's session.

    :param options: the options of the node's adapter for that platform, except ``vm``.
    :raises ValueError: an option or a guest is invalid. The message begins with the option's name, or with ``vm``.
    """
    given = AdapterOptions(options)
    platform: Platform
    if name == "vcenter":
        platform = VCenter(given.text("user"), lambda: float(reactor.seconds()), login_delays_s(0, ()), is_watcher=True)
    elif name == "proxmox":
        platform = Proxmox(is_watcher=True)
    else:
        platform = KubeVirt(given.text("namespace"), is_watcher=True)
    settings = ManagementSettings.parse(given, "password_file" if name == "vcenter" else "token_file")
    return GuestAdapters(name, "", {vm: ManagementAdapter(platform, vm, settings, reactor, reactor) for vm in guests})
