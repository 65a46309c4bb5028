"""Look up the factories that a configuration names, first among the built-in ones and then among Twisted plugins."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from twisted.plugin import getPlugins
from zope.interface.exceptions import Invalid
from zope.interface.verify import verifyObject

from txvbcast.errors import ConfigError


def make(
    where: str,
    plugin: str,
    built_in: Mapping[str, Any],
    factory_interface: Any,
    product_interface: Any,
    call: Callable[[Any], Any],
) -> Any:
    """Find the factory named ``plugin``, and return the object that it creates.

    A plugin module that cannot be imported is logged by Twisted and treated as missing.

    :param where: the location in the configuration, for error messages.
    :param built_in: the built-in factories, by name.
    :param call: a function that takes the factory and creates the object with it.
    :raises ConfigError: the plugin does not exist (the message lists those that do), rejects its options, or creates an
        object that does not provide ``product_interface``.
    """
    factory = built_in.get(plugin) or _from_plugins(where, plugin, built_in, factory_interface)
    try:
        product = call(factory)
    except ValueError as error:
        raise ConfigError(f"{where}: invalid options for plugin {plugin!r}: {error}") from error
    try:
        verifyObject(product_interface, product)
    except Invalid as error:
        raise ConfigError(
            f"{where}: plugin {plugin!r} did not create a valid {product_interface.getName()}: {error}"
        ) from error
    return product


def _from_plugins(where: str, plugin: str, built_in: Mapping[str, Any], factory_interface: Any) -> Any:
    found = {factory.plugin: factory for factory in getPlugins(factory_interface)}
    if plugin not in found:
        names = ", ".join(sorted({*built_in, *found}))
        raise ConfigError(
            f"{where}: there is no plugin {plugin!r}; expected one of: {names} "
            f"(a plugin is a module in twisted/plugins that provides an {factory_interface.getName()})"
        )
    return found[plugin]
