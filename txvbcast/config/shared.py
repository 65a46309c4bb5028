"""The settings that a joining node takes over from its cluster."""

from __future__ import annotations

from typing import Any

from txvbcast.config import DEFAULT_RESOURCE_MANAGERS, STATE_BYTES, Config, HeartbeatConfig, KvConfig, LimitsConfig
from txvbcast.config.units import format_duration, format_size


def shared_settings(config: Config) -> dict[str, Any]:
    """Return the settings that should be the same on every node and differ from their defaults, by YAML key."""
    protocol, kv = config.protocol, config.kv
    heartbeat, limits, usual = protocol.heartbeat, protocol.limits, LimitsConfig()
    settings: dict[str, Any] = {}
    if heartbeat != HeartbeatConfig():
        settings["heartbeat"] = {
            "interval": format_duration(heartbeat.interval_s),
            "timeout": format_duration(heartbeat.timeout_s),
        }
    if protocol.state_bytes != STATE_BYTES:
        settings["snapshot_every"] = format_size(protocol.state_bytes)
    if kv != KvConfig():
        settings["kv"] = {
            "quota": format_size(kv.quota_bytes),
            "history_changes": kv.history_changes,
            "history_bytes": format_size(kv.history_bytes),
        }
    if (limits.payload, limits.flight_bytes) != (usual.payload, usual.flight_bytes):
        settings["limits"] = {"payload": format_size(limits.payload), "flight_bytes": format_size(limits.flight_bytes)}
    if config.resource_managers != DEFAULT_RESOURCE_MANAGERS:
        settings["resource_managers"] = [
            {
                "name": each.name,
                "plugin": each.plugin,
                "options": dict(each.options),
                "required_mode": each.required_mode,
            }
            for each in config.resource_managers
        ]
    return settings
