"""Report the settings and resource managers in which a restored node differs from the backup's cluster."""

from collections.abc import Iterator

from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.config import Config
from txvbcast.config.shared import DEFAULTS, MANAGERS, cluster_wide_values, described_managers, flattened
from txvbcast.node.formats.backup_format import BackupHeader


def settings_warnings(header: BackupHeader, origin: BackupOrigin, config: Config, is_new: bool) -> Iterator[str]:
    """Yield what the operator may have to change in a restored node's configuration.

    :param is_new: whether the restore writes that configuration.
    """
    file = config.file or "the configuration"
    if isinstance(header.settings, dict):
        own = cluster_wide_values(config)
        # The backups of earlier releases omit this section, whatever its values were.
        defaults = {key: value for key, value in DEFAULTS.items() if not key.startswith("etcd.")}
        differences = [
            f"{key} is {_shown(own[key])} instead of {_shown(saved)}" if key in own else f"{_shown(key)} is unknown"
            for key, saved in (defaults | flattened(header.settings)).items()
            if key != MANAGERS and own.get(key) != saved
        ]
        if differences:
            yield f"the settings differ from the backup's: {', '.join(differences)}; check {file}"
    elif is_new and origin.is_from_node:
        yield (
            "the backup holds no cluster-wide settings, so the node uses the defaults, such as for heartbeat; "
            f"compare {file} with the old configuration before you add hosts"
        )
    if missing := _missing_managers(header, origin, config):
        yield (
            f"configure these resource managers in {file}, or embed them, before the node starts (restart it if it "
            f"has): {', '.join(missing)}"
        )


def _missing_managers(header: BackupHeader, origin: BackupOrigin, config: Config) -> list[str]:
    own = described_managers(config, (each.name for each in config.resource_managers))
    described = [_described(name, kind) for name, kind in header.managers.items() if own.get(name) != kind]
    return sorted([*described, *(origin.managers - own.keys() - header.managers.keys())])


def _described(name: str, kind: str) -> str:
    """Name a manager with what its configuration must state. The backup knows neither its plugin nor its own mode."""
    stated = kind.removesuffix(" with required_mode broadcast").removeprefix("application").strip()
    return f"{name} ({stated})" if stated else name


def _shown(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)[:60]
