"""The cluster-wide settings, which should be the same on every node and which a joining node copies."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import Any, Final

import attrs

from txvbcast.config import Config, ProtocolConfig
from txvbcast.config.units import format_duration, format_size


def _managers(managers: Any) -> list[dict[str, Any]]:
    return [
        {
            "name": each["name"],
            "plugin": each["plugin"],
            "options": dict(each["options"]),
            "required_mode": each.get("required_mode", "broadcast"),
        }
        for each in managers
    ]


#: By YAML key: the setting's attribute path in :class:`Config`, and the function that formats its value for YAML.
CLUSTER_WIDE: Final[Mapping[str, tuple[str, Callable[[Any], object]]]] = {
    "heartbeat.interval": ("protocol.heartbeat.interval_s", format_duration),
    "heartbeat.timeout": ("protocol.heartbeat.timeout_s", format_duration),
    "inactivity.margin": ("protocol.inactivity.margin", float),
    "inactivity.max": ("protocol.inactivity.max_s", format_duration),
    "inactivity.at_once": ("protocol.inactivity.at_once", int),
    "quorum.planned_floor": ("protocol.quorum.planned_floor", int),
    "quorum.last_man_standing": ("protocol.quorum.last_man_standing", bool),
    "master.handback": ("protocol.master.handback", bool),
    "master.handback_delay": ("protocol.master.handback_delay_s", format_duration),
    "queue.max_bytes": ("queue.max_bytes", format_size),
    "queue.max_age": ("queue.max_age_s", format_duration),
    "leases.hold_max": ("leases.hold_max_s", format_duration),
    "corruption_check_interval": ("protocol.check_interval_s", format_duration),
    "snapshot_every": ("protocol.state_bytes", format_size),
    "kv.quota": ("kv.quota_bytes", format_size),
    "kv.history_changes": ("kv.history_changes", int),
    "kv.history_bytes": ("kv.history_bytes", format_size),
    "limits.payload": ("protocol.limits.payload", format_size),
    "limits.flight_bytes": ("protocol.limits.flight_bytes", format_size),
    "resource_managers": ("resource_managers", _managers),
}

#: The sections whose items :func:`compared_settings` lists one by one, as ``SECTION.NAME``.
NAMED_SECTIONS: Final = ("resource_managers", "actions")


def cluster_wide_values(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value of each cluster-wide setting, by its dotted YAML key.

    :param fields: a configuration as :func:`attrs.asdict` returns it. That of an older version may lack settings.
    """
    values = {}
    for key, (path, formatted) in CLUSTER_WIDE.items():
        *sections, name = path.split(".")
        section = reduce(lambda outer, inner: outer.get(inner, {}), sections, fields)
        if name in section:
            values[key] = formatted(section[name])
    return values


_UNUSED: Final[Any] = None
_DEFAULTS: Final = cluster_wide_values(attrs.asdict(Config("", "", "", (), _UNUSED, _UNUSED, ProtocolConfig(0, ()))))


def shared_settings(config: Config | Mapping[str, Any]) -> dict[str, Any]:
    """Return the cluster-wide sections that differ from their defaults, by top-level YAML key.

    The result includes the options of plugins, which may be secret.

    :param config: a configuration, or its fields as for :func:`cluster_wide_values`.
    """
    values = cluster_wide_values(attrs.asdict(config) if isinstance(config, Config) else config)
    changed = {key.partition(".")[0] for key, value in values.items() if value != _DEFAULTS[key]}
    settings: dict[str, Any] = {}
    for key, value in values.items():
        section, _, name = key.partition(".")
        if section in changed:
            settings[section] = {**settings.get(section, {}), name: value} if name else value
    return settings


def compared_settings(config: Config, managers: Iterable[str]) -> dict[str, str]:
    """Return the settings that members compare, as text by dotted YAML key. A witness ignores most, and returns none.

    Every user may see the result. It omits commands and the options of plugins, which may also differ between hosts,
    and the heartbeat, which Hello carries.

    :param managers: the names of the node's resource managers, including those of an embedding application.
    """
    if config.protocol.witness:
        return {}
    settings = {
        key: str(value).lower() if isinstance(value, bool) else str(value)
        for key, value in cluster_wide_values(attrs.asdict(config)).items()
        if not key.startswith(("heartbeat", *NAMED_SECTIONS))
    }
    modes = {each.name: each.required_mode for each in config.resource_managers}
    stores = {each.name for each in config.resource_managers if each.plugin == "kv"}
    for name in managers:  # one application may be a plugin on one node, and embedded or external on another
        kind = "key-value store" if name in stores else "application"
        settings[f"resource_managers.{name}"] = f"{kind} with required_mode {modes.get(name, 'broadcast')}"
    for name, action in config.actions.items():
        args = ", ".join(f"{arg}={pattern}" for arg, pattern in sorted(action.args.items()))
        settings[f"actions.{name}"] = f"with the arguments {args}" if args else "without arguments"
    return settings
