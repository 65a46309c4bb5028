"""Hide other users' keys and results from callers whose permissions are limited to some keys."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import attrs

from txvbcast.security.access import Access, Action, AuthContext
from txvbcast.security.requirements import key_range_of, may_all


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
        return "" if may_all(self.access, self.auth) else self.auth.user

    def sees_lease(self, names: Collection[str]) -> bool:
        """Return whether to list a lease that has these keys: if it has none, or the caller may access one of them."""
        if not names or self.sees_all_keys:
            return True
        actions = Action.READ, Action.WRITE
        return any(self.access.may(self.auth, action, key_range_of(name)) for name in names for action in actions)

    def status(self, status: dict[str, Any]) -> dict[str, Any]:
        """Return the part of a node's status that the caller may see."""
        return status if self.sees_all_keys else without_keys(status)

    def event(self, event: dict[str, Any]) -> dict[str, Any]:
        """Return the part of an event that the caller may see. Only ``lease_held`` names keys, after a colon."""
        if event["kind"] != "lease_held" or self.sees_all_keys:
            return event
        return {**event, "reason": event["reason"].partition(": ")[0]}


def without_keys(status: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a status without the keys of suspended leases, and without hook output, which may quote keys."""
    shown = dict(status)
    if leases := status.get("leases"):
        shown["leases"] = {**leases, "held": [{**each, "keys": []} for each in leases["held"]]}
    if hooks := status.get("hooks"):
        shown["hooks"] = [{**hook, "problem": _without_output(hook["problem"])} for hook in hooks]
    return shown


def _without_output(problem: str | None) -> str | None:
    return problem and problem.partition("; output: ")[0]
