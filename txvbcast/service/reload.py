"""Reload the configuration and the TLS credentials of a node."""

from collections.abc import Sequence

import attrs
from cryptography import x509

from txvbcast import errors
from txvbcast.actions.machine import action_problems
from txvbcast.adapters.supervisor import AdapterSupervisor, LoadedAdapter
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.config.reloading import Reloaded, differences, with_reloadable
from txvbcast.net.network import Network
from txvbcast.node.processes.hooks import check_programs
from txvbcast.security import etcd_credentials
from txvbcast.security.credentials import Credentials, is_trusted_by, subject_of
from txvbcast.security.etcd_credentials import EtcdCredentials
from txvbcast.security.expiry import now
from txvbcast.security.files import decode_certificates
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
    :ivar adapters: the adapters of ``config``. Creating one imports its module.
    """

    on_disk: Config
    config: Config
    credentials: Credentials | None
    etcd_credentials: EtcdCredentials
    hook_problems: Sequence[str]
    action_problems: Sequence[str]
    adapters: Sequence[LoadedAdapter]


def read_files(before: Config, adapters: AdapterSupervisor) -> ConfigFiles:
    """Read the configuration file and the credentials again. Any thread may call this.

    :raises ConfigError: if the files are invalid.
    """
    on_disk = before if before.file is None else load(before.file)
    config = with_reloadable(before, on_disk)
    problems = check_programs(config.hooks), action_problems(config.actions)
    credentials = load_credentials(config), etcd_credentials.load(config)
    return ConfigFiles(on_disk, config, *credentials, *problems, adapters.prepare(config.adapters))


def apply_files(components: Components, started: Started | None, files: ConfigFiles, drop_ca: bool) -> Reloaded:
    """Apply the settings that can change at run time, without using the disk.

    :param drop_ca: whether to stop trusting a CA even if members need it, and to disconnect those members.
    :raises ConfigError: if the settings would lock out a member or a connected plaintext client. The node then keeps
        its current settings.
    """
    before, config, credentials = components.config, files.config, files.credentials
    if started is not None and before.insecure and not config.insecure:
        _check_all_use_tls(config, started)
    lockout = ""
    if started is not None and components.credentials is not None and credentials is not None:
        _, lockout = needed_authorities(components.credentials, credentials, started.node.network)
    if lockout and not drop_ca:
        raise errors.ConfigError(lockout)

    changed = differences(before, config)
    if credentials != components.reloaded_credentials and "security" not in changed:
        changed = ("security", *changed)  # The files have the same names but new contents.
    changed += tuple(
        key for key in _replaced(components.reloaded_etcd_credentials, files.etcd_credentials) if key not in changed
    )
    components.reloaded_credentials, components.reloaded_etcd_credentials = credentials, files.etcd_credentials
    if credentials is not None:
        use_credentials(components, started, credentials)
        _accept_plaintext(started, config.insecure)
    if started is not None:
        if drop_ca:
            started.node.network.reset_links("a CA is no longer trusted")
        started.node.driver.reconfigure(protocol_config(config))
        trace_flights(started.node.driver, config)
        for publisher in started.node.assembled.limits_publishers if isinstance(started.node, RunningNode) else ():
            publisher.use(config.kv)
    if config.hooks != before.hooks:
        components.hooks.use(config.hooks, files.hook_problems)
    if config.actions != before.actions:
        warn_about_actions(files.action_problems)
    if config.adapters != before.adapters:
        components.adapters.use(files.adapters)
    components.config = config
    if config.actions != before.actions and started is not None and isinstance(started.node, RunningNode):
        started.node.actions.on_reload()
    use_etcd_credentials(components, started, files.etcd_credentials)
    if started is not None:
        started.node.network.share_settings(components.compared_settings())
    return Reloaded(changed, differences(config, files.on_disk))


def needed_authorities(before: Credentials, after: Credentials, network: Network) -> tuple[list[x509.Certificate], str]:
    """Return the CAs that ``after`` lacks although members need them, and an error message if there are any.

    A member whose certificate this node has not seen may need any CA.
    """
    kept = [each.public_key() for each in after.authorities]
    dropped = [
        each for each in before.authorities if each.public_key() not in kept and each.not_valid_after_utc > now()
    ]
    needed, reasons = [], []
    for node_id, text in network.certificates().items() if dropped else ():
        if text == "":
            continue
        try:
            chain = decode_certificates((text or "").encode())
        except ValueError:
            needed += dropped
            reasons.append(f"node {node_id} has not presented its certificate since this node started")
            continue
        issuers = [each for each in dropped if is_trusted_by(chain, [each])]
        if issuers and not is_trusted_by(chain, after.authorities):
            needed += issuers
            reasons.append(f"node {node_id} still has a certificate from it")
    needed = list(dict.fromkeys(needed))
    if not needed:
        return [], ""
    return needed, (
        f"{after.files.ca}: cannot stop trusting the CA {subject_of(needed[0])} yet: {', '.join(reasons)}; start each "
        "such node and run 'vbcast cert renew' on its host, or lock it out with 'vbcast reload --drop-ca'"
    )


def use_credentials(components: Components, started: Started | None, credentials: Credentials) -> None:
    """Use ``credentials`` for new connections."""
    components.credentials = credentials
    if components.expiry_monitor is not None:
        components.expiry_monitor.use(credentials)
    if started is None:
        return
    started.node.network.use(credentials)
    if started.api is not None:
        started.api.listeners.use(credentials)


def use_etcd_credentials(components: Components, started: Started | None, credentials: EtcdCredentials) -> None:
    """Apply ``credentials`` and the settings in effect to the etcd port."""
    components.etcd_credentials = credentials
    if started is not None and started.api is not None:
        started.api.listeners.use_for_etcd(components.config.etcd, credentials)


def _replaced(before: EtcdCredentials, after: EtcdCredentials) -> list[str]:
    """Return the keys of the etcd port's files whose contents have changed."""
    is_new = {
        "etcd.cert": before.chain != after.chain,
        "etcd.client_ca": before.client_authorities != after.client_authorities,
    }
    return [key for key in is_new if is_new[key]]


def _accept_plaintext(started: Started | None, insecure: bool) -> None:
    if started is None:
        return
    started.node.network.accept_plaintext(insecure)
    if started.api is not None:
        started.api.listeners.accept_plaintext(insecure)


def _check_all_use_tls(config: Config, started: Started) -> None:
    clients = [] if started.api is None else started.api.listeners.connected_plain(not config.etcd.admit_plaintext)
    found = [f"node {node_id} has not presented a certificate yet" for node_id in started.node.network.unready()]
    found += [f"a client at {address} is connected without TLS" for address in clients]
    if found:
        raise errors.ConfigError(
            f"{config.file}: cannot turn off 'insecure' yet: {', '.join(found)}; switch all connections to TLS first"
        )
