"""The fields of a node's status that come from outside the protocol driver, such as plugins, disk and ports."""

import datetime
from collections.abc import Iterable
from functools import lru_cache

from txvbcast.runtime.version import VERSION
from txvbcast.security import renewal
from txvbcast.security.etcd_credentials import status_of
from txvbcast.security.expiry import now
from txvbcast.security.files import decode_certificates, encode_certificates
from txvbcast.security.signing_requests import key_id
from txvbcast.service.components import Components
from txvbcast.service.lifecycle import Started
from txvbcast.service.running_node import RunningNode, dashboards
from txvbcast.wire.status import MemberKeyStatus, NodeDetails, SecurityStatus


def status_details(
    components: Components, started: Started, with_output: bool, certificate_problems: Iterable[str]
) -> NodeDetails:
    """Return the status fields for the configuration, plugins, disk, network and client-facing ports.

    :param with_output: whether to quote the output of failed hooks.
    :param certificate_problems: why each task that updates the certificate fails, or an empty string.
    """
    config, node, api = components.config, started.node, started.api
    network, pages = node.network, dashboards(node.network, node.driver)
    assembled = node.assembled if isinstance(node, RunningNode) else None
    leases, disk = (assembled.leases, assembled.disk_monitor) if assembled else (None, None)
    permit = node.permit.awaited if isinstance(node, RunningNode) else None
    return {
        "name": config.node_name,
        "cluster": config.cluster_name,
        "cluster_id": config.cluster_id,
        "generation": config.generation,
        "recovered": bool(config.generation) or node.driver.resource_managers.has_jumped,
        "version": VERSION,
        "vms": list(config.vms),
        "leases": None if leases is None else leases.to_json(),
        "kv_stores": [kv.to_json() for kv in components.kv_managers],
        "memory_bytes": components.memory_bytes,
        "programs": [manager.to_json() for manager in components.external_managers],
        "adapters": components.adapters.documents(),
        "hooks": components.hooks.documents(with_output),
        "actions": node.actions.to_json() if isinstance(node, RunningNode) else [],
        "disk": None if disk is None else disk.to_json(),
        "backup_age_ms": node.last_backup.age_ms() if isinstance(node, RunningNode) else None,
        "slowness": node.slowness.to_json() if isinstance(node, RunningNode) else None,
        "configuration_differs": network.difference,
        "awaited_permit": None if permit is None else str(permit),
        "settings": network.compared_settings(),
        "missing_managers": list(node.driver.resource_managers.ignored),
        "links": [{"node_id": peer, "up_ms": round(age_s * 1000)} for peer, age_s in network.link_ages_s().items()],
        "stopped": network.stopped(),
        "objections": [{"node_id": peer, "reason": reason} for peer, reason in network.link_problems().items()],
        "connection_errors": network.connection_errors(),
        "other_generations": network.other_generations(),
        "duplicates": network.duplicates(),
        "machine_change": _machine_change(node) if isinstance(node, RunningNode) else None,
        "http": [{"node_id": peer, "address": address} for peer, (address, _) in pages.items() if address],
        "plain_programs": [] if api is None else api.listeners.plain_programs(),
        "security": _security(components, started, certificate_problems),
        "clients": {} if api is None else api.connection_counts(),
        "etcd_connections_max": None if api is None else api.etcd_connections_max,
    }


def _machine_change(node: RunningNode) -> str | None:
    """Describe a change of the machine ID that this process has found, or after which the disk is still untrusted."""
    is_current = node.stored.untrusted_reason or node.driver.view.has_untrusted_disk
    return node.components.adapters.machine_change() or (node.store.machine_change if is_current else "") or None


def _security(components: Components, started: Started, problems: Iterable[str]) -> SecurityStatus:
    config, network = components.config, started.node.network
    if components.expiry_monitor is None:
        return {"mode": "plain", "plain_members": network.plain(), "valid_until": None, "valid_ms": None}
    client_end = None if started.api is None else started.api.listeners.certificates.earliest_end()
    return {
        "mode": "both" if config.insecure else "tls",
        "plain_members": network.plain(),
        **components.expiry_monitor.to_json(),
        "client_valid_ms": None if client_end is None else (client_end - now()) // datetime.timedelta(milliseconds=1),
        "member_keys": _member_keys(components, started),
        "auto_renew": components.credentials is not None and renewal.is_automatic(config, components.credentials),
        "problems": [problem for problem in problems if problem],
        "etcd": None if config.listen.etcd is None else status_of(config, components.etcd_credentials, now()),
    }


def _member_keys(components: Components, started: Started) -> list[MemberKeyStatus]:
    assert components.credentials is not None
    chains = started.node.network.certificates()
    chains[components.config.node_id] = encode_certificates(components.credentials.chain)
    keys = {node_id: _key_id(chain) for node_id, chain in sorted(chains.items()) if chain}
    return [{"node_id": node_id, "key_id": key} for node_id, key in keys.items() if key]


@lru_cache
def _key_id(chain: str) -> str:
    try:
        return key_id(decode_certificates(chain.encode())[0].public_key()).hex()
    except ValueError:
        return ""
