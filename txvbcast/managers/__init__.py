"""The resource managers that come with txvbcast, by the name that a configuration gives."""

from __future__ import annotations

from txvbcast.interfaces import IResourceManagerFactory
from txvbcast.kv.manager import KeyValueFactory
from txvbcast.managers.external.manager import ExternalManagerFactory

#: Factories that need no plugin.
BUILT_IN: dict[str, IResourceManagerFactory] = {
    factory.plugin: factory for factory in (KeyValueFactory(), ExternalManagerFactory())
}
