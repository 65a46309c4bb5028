"""Lists of the settings that a running node can reload, and of the settings that require a restart.

A setting is reloadable if the node reads it each time it is used.
"""

from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Any, Final

import attrs

from txvbcast.config.declaration import Entry, Section
from txvbcast.config.settings import CONFIG, Config
from txvbcast.config.shared import stated_defaults


def _units(section: Section[Any]) -> Iterator[tuple[Entry, bool]]:
    """Yield each setting that a reload reports, and whether it is reloadable.

    A section counts as one setting if its keys are all reloadable, or if none is.
    """
    for entry in section.entries():
        inner = entry.setting.type
        if not isinstance(inner, Section):
            yield entry, entry.setting.reloadable
        elif len(flags := {leaf.setting.reloadable for leaf in inner.leaves()}) == 1:
            yield entry, flags.pop()
        else:
            yield from ((each.inside(entry), flag) for each, flag in _units(inner) if each.attribute)


#: The reloadable settings. Maps each YAML key to its attribute path in :class:`Config`.
RELOADABLE: Final[Mapping[str, str]] = {entry.key: entry.attribute for entry, flag in _units(CONFIG) if flag}

#: The settings that require a restart, in the same form.
RESTART_REQUIRED: Final[Mapping[str, str]] = {entry.key: entry.attribute for entry, flag in _units(CONFIG) if not flag}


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
    stated = {key.partition(".")[0] for key, _ in stated_defaults(one).items() ^ stated_defaults(other).items()}
    return tuple(
        key for key, path in paths.items() if key in stated or attrgetter(path)(one) != attrgetter(path)(other)
    )


def _with(part: Any, path: str, value: object) -> Any:
    """Return a copy of ``part`` with the attribute at the dotted ``path`` set to ``value``."""
    name, _, inner = path.partition(".")
    return attrs.evolve(part, **{name: _with(getattr(part, name), inner, value) if inner else value})
