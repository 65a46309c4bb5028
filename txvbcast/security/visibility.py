"""Hide other users' keys and results from callers whose permissions are limited to some keys."""

from collections.abc import Collection
from typing import Protocol

import attrs

from txvbcast.events import Event
from txvbcast.runtime.text import without_output
from txvbcast.security.access import Access, Action, AuthContext
from txvbcast.security.requirements import key_range_of
from txvbcast.wire.status import AdapterStatus, LeasesStatus, NodeStatus


class StatusSource(Protocol):
    """A node that reports its status."""

    def status(self, with_output: bool = True) -> NodeStatus:
        """Return the node's status, with or without the output of failed hooks."""


@attrs.frozen
class Visibility:
    """What one caller may see of the cluster-wide information that is open to every role.

    Permissions are looked up on each call, so an open stream follows changes to the caller's roles.
    """

    access: Access
    auth: AuthContext

    @property
    def sees_all_keys(self) -> bool:
        """Whether the caller may learn the name of any key. An operator may, because backups contain all keys."""
        return self.access.may(self.auth, Action.READ) or self.access.may(self.auth, Action.OPERATE)

    @property
    def limited_user(self) -> str:
        """The caller's name if it may see only the results of its own transactions, and otherwise an empty string."""
        return "" if self.access.may_use_all_keys(self.auth) else self.auth.user

    def sees_lease(self, names: Collection[str]) -> bool:
        """Return whether to list a lease that has these keys: if it has none, or the caller may access one of them."""
        if not names or self.sees_all_keys:
            return True
        actions = Action.READ, Action.WRITE
        return any(self.access.may(self.auth, action, key_range_of(name)) for name in names for action in actions)

    def status(self, node: StatusSource) -> NodeStatus:
        """Return the part of a node's status that the caller may see. The output of programs may quote secrets."""
        if self.sees_all_keys:
            return node.status()
        status = node.status(with_output=False)
        leases, adapters = without_keys(status["leases"]), without_outputs(status["adapters"])
        return {**status, "leases": leases, "adapters": adapters}

    def event(self, event: Event) -> Event:
        """Return the part of an event that the caller may see. Two kinds have a reason with keys or output."""
        if event["kind"] not in ("lease_held", "adapter_lost") or self.sees_all_keys:
            return event
        if event["kind"] == "adapter_lost":
            return event | {"reason": without_output(event["reason"])}
        return event | {"reason": f"leases are suspended while node {event['member']} is absent"}


def without_outputs(adapters: list[AdapterStatus]) -> list[AdapterStatus]:
    """Return a copy of the ``adapters`` of a status, without the output that their problems quote."""
    return [{**each, "problem": without_output(each["problem"])} for each in adapters]


def without_keys(leases: LeasesStatus | None) -> LeasesStatus | None:
    """Return a copy of the ``leases`` of a status, without the keys of suspended leases."""
    return None if leases is None else {**leases, "held": [{**each, "keys": []} for each in leases["held"]]}
