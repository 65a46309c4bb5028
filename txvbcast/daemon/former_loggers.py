"""The logger names of version 0.1.0, for ``log.former_names``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from twisted.logger import LogEvent

#: The former name of each renamed package, module or class, relative to ``txvbcast``. The longest match applies.
FORMER_NAMES: Final[Mapping[str, str]] = {
    "adapters": "virt",
    "adapters.cloud_metadata": "virt.metadata",
    "adapters.supervisor": "virt.adapters",
    "api.etcd": "etcd",
    "api.fd_limits": "control.descriptors",
    "api.grpc": "etcd",
    "api.grpc.dispatch": "etcd.serving",
    "api.http": "control",
    "api.http.app": "control.http",
    "api.http2": "etcd",
    "api.listeners": "ports",
    "api.listeners.tls_sniffer": "ports.entrance",
    "api.native.protocol": "control.client_port",
    "net.datagrams.ErrorCounter": "net.datagrams.Tally",
    "net.link_manager.LinkManager": "net.links.Links",
    "node.command_process": "node.hook_run",
    "node.manager_apply": "node.applications",
    "node.manager_snapshots": "node.applications",
    "node.manager_votes": "node.applications",
    "node.resource_managers": "node.applications",
    "node.snapshot_transfer": "node.states",
    "node.snapshotter": "node.states",
    "security.expiry.ExpiryMonitor": "security.validity.Validity",
    "service.api_servers": "service",
    "service.lifecycle": "service",
    "service.running_node": "service",
    "store.base": "store.front",
    "store.disk_monitor": "store.watch",
    "store.pipe_queue": "store.mailbox",
}


def with_former_name(event: LogEvent) -> LogEvent:
    """Return ``event`` with the name that its logger had in version 0.1.0."""
    package, *parts = str(event.get("log_namespace")).split(".")
    if package == "txvbcast":
        for length in range(len(parts), 0, -1):
            if former := FORMER_NAMES.get(".".join(parts[:length])):
                return {**event, "log_namespace": ".".join([package, former, *parts[length:]])}
    return event
