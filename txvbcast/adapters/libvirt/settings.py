"""Options of the libvirt adapter."""

from collections.abc import Mapping
from typing import Final

import attrs

from txvbcast.adapters.options import AdapterOptions
from txvbcast.interfaces import AdapterContext


@attrs.frozen
class Subject:
    """The cluster node that is affected when a libvirt guest is migrated, saved or reconfigured.

    :ivar is_host: True if the node runs on the guest's host, False if it runs inside the guest.
    :ivar member: the node's ID, or None for this node.
    """

    is_host: bool
    member: int | None = None

    @property
    def is_own_guest(self) -> bool:
        """Whether this node runs inside the guest, and so receives no events while the guest is paused."""
        return not self.is_host and self.member is None


#: The member in a watcher's guest. The guest's sink knows its ID, which changes if the member is replaced.
WATCHED: Final = Subject(is_host=False, member=0)


@attrs.frozen
class LibvirtSettings:
    """The parsed options of the ``libvirt`` adapter.

    :ivar hosted: names or UUIDs of the guests that this node hosts, or ``*`` for all guests.
    :ivar member_guests: the node that runs inside each guest, by guest name or UUID.
    :ivar may_write: whether to use the daemon's read-write socket if its read-only socket is unavailable.
    """

    uri: str
    hosted: frozenset[str]
    member_guests: Mapping[str, Subject]
    interval_s: float
    timeout_s: float
    settle_s: float
    keepalive_s: float
    hotplug: bool
    may_write: bool = True

    @property
    def is_watcher(self) -> bool:
        """Whether the adapter reports about a single guest, to that guest's own sink."""
        return WATCHED in self.member_guests.values()

    def subject(self, uuid: str, name: str) -> Subject | None:
        """Return the node that a guest's changes affect, or None if the guest is not configured."""
        found = self.member_guests.get(name) or self.member_guests.get(uuid)
        if found is None and self.hosted & {"*", name, uuid}:
            return Subject(is_host=True)
        return found


def read_settings(options: Mapping[str, object], context: AdapterContext) -> LibvirtSettings:
    """Parse the options of the ``libvirt`` adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    return _read(given, dict(_parse_member(text, context) for text in given.texts("members")))


def watcher_settings(uri: str, guest: str) -> LibvirtSettings:
    """Return the settings of an adapter that watches one guest from outside any node, and never has write access.

    :param guest: the guest's name or UUID.
    """
    return attrs.evolve(_read(AdapterOptions({"uri": uri, "domains": []}), {guest: WATCHED}), may_write=False)


def _read(given: AdapterOptions, member_guests: Mapping[str, Subject]) -> LibvirtSettings:
    within = any(subject.member is None for subject in member_guests.values())
    settings = LibvirtSettings(
        uri=given.text("uri", "qemu:///system"),
        hosted=frozenset(given.texts("domains", () if within else ("*",))),
        member_guests=member_guests,
        interval_s=given.duration_s("interval", "500ms", least_s=0.05),
        timeout_s=given.duration_s("timeout", "20s"),
        settle_s=given.duration_s("settle", "1s"),
        keepalive_s=given.duration_s("keepalive", "5s", least_s=1.0),
        hotplug=given.flag("hotplug", False),
    )
    given.finish()
    if not settings.hosted and not member_guests:
        raise ValueError("domains: no guests to watch; set domains or members")
    return settings


def _parse_member(text: str, context: AdapterContext) -> tuple[str, Subject]:
    guest, equals, member = text.partition("=")
    if not guest or not equals:
        raise ValueError(f"members: expected GUEST=MEMBER, got {text!r}")
    if member not in context.members:
        known = ", ".join(context.members)
        raise ValueError(f"members: {text!r}: unknown member {member!r}; expected one of: {known}")
    node_id = context.members[member]
    return guest, Subject(is_host=False, member=None if node_id == context.node_id else node_id)
