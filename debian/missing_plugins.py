"""Print each plugin that a node's configuration names, but that this Python cannot load.

Usage: ``python missing_plugins.py CONFIGURATION...``
"""

import sys
from pathlib import Path

import yaml
from twisted.plugin import getPlugins

from txvbcast import adapters, builtin
from txvbcast.interfaces import IChangeAdapterFactory, IResourceManagerFactory

KINDS = (
    ("resource_managers", builtin.BUILT_IN, IResourceManagerFactory),
    ("adapters", adapters.BUILT_IN, IChangeAdapterFactory),
)


def configured(path: str, key: str) -> set[str]:
    """Return the plugins of the list ``key``, or none if the file is not a usable configuration."""
    try:
        return {str(item["plugin"]) for item in yaml.safe_load(Path(path).read_bytes())[key]}
    except OSError, LookupError, TypeError, yaml.YAMLError:
        return set()


def main(paths: list[str]) -> None:
    """Print one line for each missing plugin."""
    for path in paths:
        for key, built_in, interface in KINDS:
            if wanted := configured(path, key) - set(built_in):
                for name in sorted(wanted - {factory.plugin for factory in getPlugins(interface)}):
                    sys.stdout.write(f"  {name!r}, among the {key} of {path}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
