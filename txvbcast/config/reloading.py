"""Lists of the settings that a running node can reload, and of the settings that require a restart.

A setting is reloadable if the node reads it each time it is used.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Any, Final

import attrs

from txvbcast.config import Config

#: The reloadable settings. Maps each YAML key to its attribute path in :class:`Config`.
RELOADABLE: Final[Mapping[str, str]] = {
    "security": "security",
    "insecure": "insecure",
    "response_timeout": "protocol.response_timeout",
    "inactivity": "protocol.inactivity",
    "quorum": "protocol.quorum",
    "master": "protocol.master",
    "queue": "queue",
    "kv": "kv",
    "etcd.drain": "etcd.drain",
    "etcd.drain_timeout": "etcd.drain_timeout_s",
    "corruption_check_interval": "protocol.check_interval_s",
    "hooks": "hooks",
    "actions": "actions",
    "estimates": "protocol.estimates_s",
    "log.level": "log.level",
    "log.levels": "log.levels",
    "limits.pending": "protocol.limits.pending",
    "limits.pending_bytes": "protocol.limits.pending_bytes",
    "limits.flights": "protocol.limits.flights",
}

#: The settings that require a restart, in the same form.
RESTART_REQUIRED: Final[Mapping[str, str]] = {
    "cluster.name": "cluster_name",
    "cluster.id": "cluster_id",
    "cluster.generation": "generation",
    "cluster.bootstrap_permit": "bootstrap_permit",
    "node.id": "protocol.node_id",
    "node.name": "node_name",
    "node.vms": "vms",
    "node.witness": "protocol.witness",
    "listen": "listen",
    "advertise": "advertise",
    "members": "protocol.members",
    "data_dir": "data_dir",
    "heartbeat": "protocol.heartbeat",
    "snapshot_every": "protocol.state_bytes",
    "leases": "leases",
    "etcd.progress_interval": "etcd.progress_interval_s",
    "etcd.strict_health": "etcd.strict_health",
    "resource_managers": "resource_managers",
    "adapters": "adapters",
    "log.format": "log.format",
    "log.file": "log.file",
    "log.to": "log.to",
    "log.former_names": "log.former_names",
    "limits.wait": "protocol.limits.wait_s",
    "limits.payload": "protocol.limits.payload",
    "limits.flight_bytes": "protocol.limits.flight_bytes",
    "limits.clients": "protocol.limits.clients",
}


@attrs.frozen
class Reloaded:
    """The result of a configuration reload.

    :ivar changed: the keys of the changed settings that took effect.
    :ivar waiting: the keys of the changed settings that take effect after a restart.
    """

    changed: tuple[str, ...]
    waiting: tuple[str, ...]


def with_reloadable(before: Config, fresh: Config) -> Config:
    """Return ``before`` with its reloadable settings replaced by those of ``fresh``."""
    config = before
    for key, path in RELOADABLE.items():
        if key in ("security", "insecure") and (before.security is None) != (fresh.security is None):
            continue  # adding or removing the TLS credentials requires a restart
        config = _with(config, path, attrgetter(path)(fresh))
    return config


def differences(one: Config, other: Config) -> tuple[str, ...]:
    """Return the YAML keys of the settings that differ between two configurations."""
    paths = {**RELOADABLE, **RESTART_REQUIRED}
    return tuple(key for key, path in paths.items() if attrgetter(path)(one) != attrgetter(path)(other))


def _with(part: Any, path: str, value: object) -> Any:
    """Return a copy of ``part`` with the attribute at the dotted ``path`` set to ``value``."""
    name, _, inner = path.partition(".")
    return attrs.evolve(part, **{name: _with(getattr(part, name), inner, value) if inner else value})
