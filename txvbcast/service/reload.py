"""Reload the configuration and the TLS credentials of a node."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from txvbcast import errors
from txvbcast.actions.machine import action_problems
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.config.reloading import Reloaded, differences, with_reloadable
from txvbcast.node.processes.hooks import check_programs
from txvbcast.security.credentials import Credentials
from txvbcast.service.components import Components, load_credentials, protocol_config
from txvbcast.service.lifecycle import Started
from txvbcast.service.running_node import RunningNode, trace_flights, warn_about_actions


@attrs.frozen
class ConfigFiles:
    """Everything that a reload needs from the disk.

    :ivar on_disk: the configuration in the file.
    :ivar config: the configuration in effect, with the settings from the file that can change at run time.
    :ivar hook_problems: why the program of each hook cannot be run, or an empty string.
    :ivar action_problems: the problems with the actions' programs.
    """

    on_disk: Config
    config: Config
    credentials: Credentials | None
    hook_problems: Sequence[str]
    action_problems: Sequence[str]


def read_files(before: Config) -> ConfigFiles:
    """Read the configuration file and the credentials again. Any thread may call this.

    :raises ConfigError: if the files are invalid.
    """
    on_disk = before if before.file is None else load(before.file)
    config = with_reloadable(before, on_disk)
    problems = check_programs(config.hooks), action_problems(config.actions)
    return ConfigFiles(on_disk, config, load_credentials(config), *problems)


def apply_files(components: Components, started: Started | None, files: ConfigFiles) -> Reloaded:
    """Apply the settings that can change at run time, without using the disk.

    :raises ConfigError: if they would lock out a connected plaintext member or client. The node then keeps its current
        settings.
    """
    before, config, credentials = components.config, files.config, files.credentials
    if started is not None and before.insecure and not config.insecure:
        _check_all_use_tls(before, started)

    changed = differences(before, config)
    if credentials != components.credentials and "security" not in changed:
        changed = ("security", *changed)  # The files have the same names but new contents.
    if credentials is not None:
        _use_credentials(components, started, credentials, config.insecure)
    if started is not None:
        started.node.driver.reconfigure(protocol_config(config))
        trace_flights(started.node.driver, config)
        for publisher in started.node.limits_publishers if isinstance(started.node, RunningNode) else ():
            publisher.use(config.kv)
    if config.hooks != before.hooks:
        components.hooks.use(config.hooks, files.hook_problems)
    if config.actions != before.actions:
        warn_about_actions(files.action_problems)
    components.config = config
    if started is not None:
        started.node.network.share_settings(components.compared_settings())
    return Reloaded(changed, differences(config, files.on_disk))


def _use_credentials(components: Components, started: Started | None, credentials: Credentials, insecure: bool) -> None:
    """Use ``credentials`` for new connections, and accept plaintext ones only if ``insecure`` is set."""
    components.credentials = credentials
    if components.expiry_monitor is not None:
        components.expiry_monitor.use(credentials)
    if started is None:
        return
    started.node.network.use(credentials)
    started.node.network.accept_plaintext(insecure)
    if started.api is not None:
        started.api.listeners.use(credentials)
        started.api.listeners.accept_plaintext(insecure)


def _check_all_use_tls(config: Config, started: Started) -> None:
    clients = [] if started.api is None else started.api.listeners.connected_plain()
    found = [f"node {node_id} has not presented a certificate yet" for node_id in started.node.network.unready()]
    found += [f"a client at {address} is connected without TLS" for address in clients]
    if found:
        raise errors.ConfigError(
            f"{config.file}: cannot turn off 'insecure' yet: {', '.join(found)}; switch all connections to TLS first"
        )
