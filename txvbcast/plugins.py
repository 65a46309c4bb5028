"""Look up the factories that a configuration names, first among the built-in ones and then among Twisted plugins."""

import traceback
from collections.abc import Callable, Mapping
from typing import Any

from twisted.plugin import getPlugins
from zope.interface.exceptions import Invalid
from zope.interface.verify import verifyObject

from txvbcast.config import PluginConfig
from txvbcast.errors import ConfigError, reason_of


def make(
    where: str,
    wanted: PluginConfig,
    built_in: Mapping[str, Any],
    factory_interface: Any,
    product_interface: Any,
    call: Callable[[Any], Any],
    verify: Callable[[Any, Any], object] = verifyObject,
) -> Any:
    """Find the factory that ``wanted`` names, and return the object that it creates.

    A plugin module that cannot be imported is logged by Twisted and treated as missing.

    :param where: the location in the configuration, for error messages.
    :param built_in: the built-in factories, by name.
    :param call: a function that takes the factory and creates the object with it.
    :param verify: a function that takes the interface and the object, and raises ``Invalid`` if they do not match.
    :raises ConfigError: the plugin does not exist (the message lists those that do), rejects its options, or creates an
        object that does not provide ``product_interface``.
    """
    plugin = wanted.plugin
    factory = built_in.get(plugin) or _from_plugins(where, plugin, built_in, factory_interface)
    try:
        product = call(factory)
    except Exception as error:
        raise ConfigError(f"{where}: {_explain(error, wanted)}") from error
    try:
        verify(product_interface, product)
    except Invalid as error:
        raise ConfigError(
            f"{where}: plugin {plugin!r} did not create a valid {product_interface.getName()}: {error}"
        ) from error
    return product


def _explain(error: Exception, wanted: PluginConfig) -> str:
    """Describe a factory's exception in one line. Unless it is deliberate, the line says where it was raised."""
    if isinstance(error, ValueError | ConfigError):
        return f"invalid options for plugin {wanted.plugin!r}: {reason_of(error)}"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    origin = f"{type(error).__name__} at {frame.filename}:{frame.lineno}"
    given = ", ".join(map(str, wanted.options)) or "none"
    key = error.args[0] if isinstance(error, KeyError) and error.args else None
    if isinstance(key, str) and key not in (*wanted.options, *wanted.options.values()):
        return f"plugin {wanted.plugin!r} needs the missing option {key!r} ({origin}); given options: {given}"
    return f"plugin {wanted.plugin!r} failed: {reason_of(error)} ({origin}); check its options: {given}"


def _from_plugins(where: str, plugin: str, built_in: Mapping[str, Any], factory_interface: Any) -> Any:
    found = {factory.plugin: factory for factory in getPlugins(factory_interface)}
    if plugin not in found:
        names = ", ".join(sorted({*built_in, *found}))
        raise ConfigError(
            f"{where}: there is no plugin {plugin!r}; expected one of: {names} "
            f"(a plugin is a module in twisted/plugins that provides an {factory_interface.getName()})"
        )
    return found[plugin]
