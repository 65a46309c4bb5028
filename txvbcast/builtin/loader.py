"""Create the resource managers that a configuration lists."""

from txvbcast.builtin import BUILT_IN
from txvbcast.config import PluginConfig
from txvbcast.interfaces import IResourceManager, IResourceManagerFactory
from txvbcast.node.managers.manager_methods import verify_manager
from txvbcast.plugins import make


def load(wanted: PluginConfig) -> IResourceManager:
    """Create the resource manager for one item of ``resource_managers``.

    :raises ConfigError: the plugin does not exist, rejects its options, or does not create a resource manager.
    """
    manager: IResourceManager = make(
        f"resource_managers: {wanted.name}",
        wanted,
        BUILT_IN,
        IResourceManagerFactory,
        IResourceManager,
        lambda factory: factory.make(wanted.name, wanted.options),
        verify_manager,
    )
    return manager
