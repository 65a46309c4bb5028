"""The built-in resource managers, by their plugin name in the configuration."""

from txvbcast.builtin.external.manager import ExternalManagerFactory
from txvbcast.interfaces import IResourceManagerFactory
from txvbcast.kv.manager import KeyValueFactory

#: The factories that are available without installing a plugin.
BUILT_IN: dict[str, IResourceManagerFactory] = {
    factory.plugin: factory for factory in (KeyValueFactory(), ExternalManagerFactory())
}
