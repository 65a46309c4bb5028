"""Which settings a node takes over while it runs, and which wait for its next start.

Those can be taken over that are looked up each time when something is decided.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Final

import attrs

from txvbcast.config import Config

#: Where the tree has what a key of the YAML file says, of the settings that are taken over.
AT_ONCE: Final[Mapping[str, str]] = {
    "security": "security",
    "insecure": "insecure",
    "response_timeout": "protocol.response_timeout",
    "inactivity": "protocol.inactivity",
    "quorum": "protocol.quorum",
    "master": "protocol.master",
    "queue": "queue",
    "corruption_check_interval": "protocol.check_interval_s",
    "hooks": "hooks",
    "estimates": "protocol.estimates_s",
    "log.level": "log.level",
    "log.levels": "log.levels",
    "limits.pending": "protocol.limits.pending",
    "limits.pending_bytes": "protocol.limits.pending_bytes",
    "limits.flights": "protocol.limits.flights",
}

#: The same of all others.
AT_START: Final[Mapping[str, str]] = {
    "cluster.name": "cluster_name",
    "cluster.id": "cluster_id",
    "cluster.bootstrap_permit": "bootstrap_permit",
    "node.id": "protocol.node_id",
    "node.name": "node_name",
    "node.vms": "vms",
    "node.witness": "protocol.witness",
    "listen": "listen",
    "members": "protocol.members",
    "data_dir": "data_dir",
    "heartbeat": "protocol.heartbeat",
    "snapshot_every": "protocol.state_bytes",
    "leases": "leases",
    "resource_managers": "resource_managers",
    "adapters": "adapters",
    "log.format": "log.format",
    "log.file": "log.file",
    "log.to": "log.to",
    "limits.wait": "protocol.limits.wait_s",
    "limits.payload": "protocol.limits.payload",
    "limits.flight_bytes": "protocol.limits.flight_bytes",
    "limits.clients": "protocol.limits.clients",
}


@attrs.frozen
class Reloaded:
    """What has become of the settings that are not as they were: their keys.

    :ivar changed: they count from now on; waiting: from the next start on.
    """

    changed: tuple[str, ...]
    waiting: tuple[str, ...]


def taken_over(before: Config, fresh: Config) -> Config:
    """``before``, with what can change while its node runs as ``fresh`` has it."""
    config = before
    for key, place in AT_ONCE.items():
        if key in ("security", "insecure") and (before.security is None) != (fresh.security is None):
            continue  # a node that has begun without TLS knows none, and one that has begun with it needs its files
        config = _with(config, place, attrgetter(place)(fresh))
    return config


def differences(one: Config, other: Config) -> tuple[str, ...]:
    """The keys of the settings in which two configurations differ."""
    places = {**AT_ONCE, **AT_START}
    return tuple(key for key, place in places.items() if attrgetter(place)(one) != attrgetter(place)(other))


def _with(part: Any, place: str, value: object) -> Any:
    """A part of the tree, with another value at that place."""
    name, _, inner = place.partition(".")
    return attrs.evolve(part, **{name: _with(getattr(part, name), inner, value) if inner else value})
