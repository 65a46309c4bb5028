"""Node configuration. This module exports the settings classes, which can be imported without the YAML loader."""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from txvbcast.config.actions import ActionConfig
    from txvbcast.config.address_class import Address
    from txvbcast.config.settings import (
        ANY_EVENT,
        CHANGE_KINDS,
        CHANGE_OUTCOMES,
        CHECK_INTERVAL_S,
        DEFAULT_RESOURCE_MANAGERS,
        DRAIN_MODES,
        EVENT_KINDS,
        FLIGHTS_MAX,
        HEARTBEAT_PRESETS,
        LOG_FORMATS,
        LOG_LEVELS,
        LOG_PARTS,
        LOG_STREAMS,
        STATE_BYTES,
        TIMEOUT_INTERVALS,
        AdvertiseConfig,
        Config,
        EtcdConfig,
        HeartbeatConfig,
        HookConfig,
        InactivityConfig,
        KvConfig,
        LeasesConfig,
        LimitsConfig,
        ListenConfig,
        LogConfig,
        MasterConfig,
        MemberConfig,
        PluginConfig,
        ProtocolConfig,
        QueueConfig,
        QuorumConfig,
        ResponseTimeoutConfig,
        SecurityConfig,
    )
else:

    def __getattr__(name):
        """Import the settings on first use, because commands need only this package's parsers."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        globals()[name] = getattr(import_module("txvbcast.config.settings"), name)
        return globals()[name]


__all__ = [
    "ANY_EVENT",
    "ActionConfig",
    "Address",
    "AdvertiseConfig",
    "CHANGE_KINDS",
    "CHANGE_OUTCOMES",
    "CHECK_INTERVAL_S",
    "Config",
    "DEFAULT_RESOURCE_MANAGERS",
    "DRAIN_MODES",
    "EVENT_KINDS",
    "FLIGHTS_MAX",
    "HEARTBEAT_PRESETS",
    "EtcdConfig",
    "HeartbeatConfig",
    "HookConfig",
    "InactivityConfig",
    "KvConfig",
    "LeasesConfig",
    "LOG_FORMATS",
    "LOG_LEVELS",
    "LOG_PARTS",
    "LOG_STREAMS",
    "LimitsConfig",
    "ListenConfig",
    "LogConfig",
    "MasterConfig",
    "MemberConfig",
    "PluginConfig",
    "ProtocolConfig",
    "QueueConfig",
    "QuorumConfig",
    "ResponseTimeoutConfig",
    "STATE_BYTES",
    "SecurityConfig",
    "TIMEOUT_INTERVALS",
]
