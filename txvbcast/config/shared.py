"""The cluster-wide settings, which should be the same on every node and which a joining node copies."""

from collections.abc import Iterable, Mapping
from functools import reduce
from operator import attrgetter, getitem
from typing import Any, Final

import attrs

from txvbcast.config.declaration import Unconfigured
from txvbcast.config.etcd import EtcdConfig
from txvbcast.config.settings import CONFIG, Config

#: The cluster-wide settings.
CLUSTER_WIDE: Final = tuple(entry for entry in CONFIG.leaves() if entry.setting.cluster_wide)

#: The cluster-wide section that backups omit, because its options may be secret or specific to a host.
MANAGERS: Final = "resource_managers"
#: The plugin of a resource manager that no longer runs, and whose data may be discarded.
REMOVED: Final = "removed"

#: The sections whose items :func:`compared_settings` lists one by one, as ``SECTION.NAME``.
NAMED_SECTIONS: Final = (MANAGERS, "actions")

#: The section under which members compare the digests of their databases' initial rows, which are no settings.
INITIAL_ROWS: Final = "initial_rows"
#: The sections under which members name the managers that may have initial data, so that a witness can tell whether
#: its backup has that. The first is for those that a snapshot holds whole, and the second for incremental ones.
INITIAL_STATE: Final = "initial_state"
INITIAL_DELTA: Final = "initial_delta"
#: The section under which members compare the modes that their managers' code or options declare. It is apart from
#: ``MANAGERS``, whose values must equal those of a node that does not report it.
DEFAULT_MODE: Final = "default_mode"


def cluster_wide_values(config: Config) -> dict[str, Any]:
    """Return the value of each cluster-wide setting that has one, by its dotted YAML key."""
    fields, values = attrs.asdict(config), {}
    for entry in CLUSTER_WIDE:
        value = reduce(getitem, entry.attribute.split("."), fields)
        if value is not None:
            values[entry.key] = entry.setting.type.to_yaml(value)
    return values


#: The default of each cluster-wide setting, by its dotted YAML key.
DEFAULTS: Final = {
    entry.key: entry.setting.type.to_yaml(entry.setting.default)
    for entry in CLUSTER_WIDE
    if entry.setting.default is not None
}


def stated_defaults(config: Config) -> dict[str, bool]:
    """Return whether the configuration states each setting for which even its default value has an effect."""
    return {
        entry.key: not isinstance(attrgetter(entry.attribute)(config), Unconfigured)
        for entry in CLUSTER_WIDE
        if isinstance(entry.setting.default, Unconfigured)
    }


def shared_settings(config: Config) -> dict[str, Any]:
    """Return the cluster-wide sections that differ from their defaults, by top-level YAML key.

    The result includes the options of plugins, which may be secret.
    """
    values, stated = cluster_wide_values(config), stated_defaults(config)
    changed = {key.partition(".")[0] for key, value in values.items() if value != DEFAULTS.get(key) or stated.get(key)}
    for manager in values[MANAGERS] if MANAGERS in changed else ():
        if manager["required_mode"] == "broadcast":  # it has no effect, and would read as if it prevented the vote
            del manager["required_mode"]
    return nested({key: values[key] for key in values if key.partition(".")[0] in changed and stated.get(key, True)})


def with_shared_etcd(own: EtcdConfig, shared: EtcdConfig) -> EtcdConfig:
    """Return a host's own settings of the etcd port, with the cluster's where they leave a cluster-wide one unset."""
    entries = (entry for entry in CLUSTER_WIDE if entry.key.startswith("etcd."))
    defaults = {entry.attribute.removeprefix("etcd."): entry.setting.default for entry in entries}
    unset = (name for name, default in defaults.items() if getattr(own, name) == default)
    return attrs.evolve(own, **{name: getattr(shared, name) for name in unset})


def nested(values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert settings by dotted YAML key to settings by top-level key."""
    settings: dict[str, Any] = {}
    for key, value in values.items():
        section, _, name = key.partition(".")
        settings[section] = {**settings.get(section, {}), name: value} if name else value
    return settings


def flattened(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert settings by top-level YAML key to settings by dotted key."""
    values: dict[str, Any] = {}
    for key, value in settings.items():
        values |= {f"{key}.{name}": each for name, each in value.items()} if isinstance(value, dict) else {key: value}
    return values


def removed_managers(config: Config) -> list[str]:
    """Return the names of the resource managers that a configuration declares as removed."""
    return [each.name for each in config.resource_managers if each.plugin == REMOVED]


def described_managers(config: Config, names: Iterable[str]) -> dict[str, str]:
    """Return the kind and the required mode of resource managers, by name.

    The plugin is left out, because one application may be a plugin on one node, and embedded or external on another.
    """
    modes = {each.name: each.required_mode for each in config.resource_managers}
    kinds = {each.name: "key-value store" for each in config.resource_managers if each.plugin == "kv"}
    described = {
        name: f"{kinds.get(name, 'application')} with required_mode {modes.get(name, 'broadcast')}" for name in names
    }
    return described | {name: f"plugin: {REMOVED}" for name in removed_managers(config) if name in described}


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
        for key, value in cluster_wide_values(config).items()
        if not key.startswith(("heartbeat", *NAMED_SECTIONS))
    }
    if config.protocol.quorum.planned_floor == 1:  # stating this default has an effect, which the value does not show
        settings["quorum"] = f"{'with' if config.protocol.quorum.has_planned_floor else 'without'} planned_floor"
    for name, description in described_managers(config, managers).items():
        settings[f"{MANAGERS}.{name}"] = description
    for name, action in config.actions.items():
        args = ", ".join(f"{arg}={pattern}" for arg, pattern in sorted(action.args.items()))
        settings[f"actions.{name}"] = f"with the arguments {args}" if args else "without arguments"
    if config.listen.etcd is None:  # the delay also gives leaders on the other ports time to step down
        return {
            key: value for key, value in settings.items() if key == "etcd.drain_delay" or not key.startswith("etcd.")
        }
    return settings | config.etcd.compared()
