"""The kinds of VM change that an adapter can announce in time for its own node, as ``vbcast platform`` counts them.

That command also reads them from a configuration, and must not load an adapter for that.
"""

from txvbcast.config.settings import PluginConfig


def own_kinds(adapter: PluginConfig, node_name: str) -> list[str] | None:
    """Return the only kinds that an adapter can announce for the node ``node_name``, or None if there is no such limit.

    libvirt pauses a guest before it reports a save, a dump or an ordinary VM snapshot, and an adapter in that guest is
    paused with it.
    """
    if adapter.plugin != "libvirt":
        return None
    pairs = adapter.options.get("members")
    if isinstance(pairs, list | tuple) and any(str(each).partition("=")[2] == node_name for each in pairs):
        return ["migrate_out", "migrate_in"]
    return None if adapter.options.get("domains", True) else []  # without domains, it serves only other members
