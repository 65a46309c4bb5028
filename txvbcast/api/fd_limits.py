"""Divide the open file limit between clients, peers and the node's own files."""

import resource
from typing import Final

import attrs
from twisted.logger import Logger

from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners import http_channel
from txvbcast.api.native import protocol

log = Logger()

#: Descriptors reserved for the node: store, log, timers, listeners, adapters, and peer connections before their
#: handshake.
OWN_FILES: Final = 128
#: Each member has one link, and briefly a second one while the first is being replaced.
LINKS_PER_MEMBER: Final = 2
#: Native connections that are still opening or already closing, and do not count towards ``limits.clients``.
EXTRA_CONNECTIONS: Final = 2 * protocol.BESIDE_MAX
#: Minimum number of clients per port, however low the open file limit is.
CLIENTS_MIN: Final = 16


@attrs.frozen
class DescriptorBudget:
    """The connection limits that fit within the open file limit.

    :ivar clients: the maximum number of native client connections.
    :ivar requests: the maximum number of outstanding client requests on the HTTP port.
    :ivar etcd: the maximum number of busy connections to the etcd port.
    """

    clients: int
    requests: int
    etcd: int


def allow_open_files(needed: int) -> int:
    """Raise the soft open file limit to ``needed``, or to the hard limit if that is lower.

    :return: the number of open files now allowed, at most ``needed``.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return needed
    allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def share(clients_max: int, members: int, etcd_max: int = 0, metrics_max: int = 0) -> DescriptorBudget:
    """Compute client limits that leave enough descriptors for members and operators to connect.

    The open file limit is raised as far as necessary and permitted.  If it is still too low, a warning is logged.

    :param clients_max: the configured maximum of native client connections (``limits.clients``).
    :param members: the number of members of the cluster.
    :param etcd_max: the configured maximum of etcd connections (``etcd.connections``), or 0 if that API is disabled.
        The etcd port gets as many as the HTTP port, and more only from what the other ports do not need.
    :param metrics_max: the maximum number of connections to ``listen.etcd_metrics``, or 0 if it is disabled.
    """
    requests_max, http_ports = HttpLimits().requests_max, 2 if etcd_max else 1
    reserved = OWN_FILES + LINKS_PER_MEMBER * members + EXTRA_CONNECTIONS + http_ports * http_channel.BESIDE_MAX
    reserved += metrics_max
    needed = reserved + clients_max + http_ports * requests_max
    allowed = allow_open_files(needed)
    if allowed == needed:
        return DescriptorBudget(clients_max, requests_max, _etcd_connections(etcd_max, needed - requests_max))
    free = max(allowed - reserved, (1 + http_ports) * CLIENTS_MIN)
    clients = min(clients_max, free - http_ports * min(free // (1 + http_ports), protocol.BESIDE_MAX))
    requests = (free - clients) // http_ports
    budget = DescriptorBudget(clients, requests, min(etcd_max, requests))
    log.warn(
        "the open file limit is {allowed}, but limits.clients ({clients_max}) and HTTP need {needed}; accepting only "
        "{clients} clients and {requests} concurrent HTTP requests; raise the limit (LimitNOFILE= in a systemd unit, "
        "ulimit -n in a shell), or lower limits.clients",
        allowed=allowed, needed=needed, clients_max=clients_max, clients=budget.clients, requests=budget.requests,
    )  # fmt: skip
    return budget


def _etcd_connections(wanted: int, other_files: int) -> int:
    """Return how many of the ``wanted`` etcd connections fit beside ``other_files`` descriptors."""
    try:
        allowed = allow_open_files(other_files + wanted)
    except ValueError, OSError:  # the kernel has a limit of its own
        allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if allowed < other_files + wanted:
        log.info(
            "the open file limit is {allowed}, so the etcd port accepts only {fitting} of {wanted} connections "
            "(etcd.connections); for more, raise the limit (LimitNOFILE= in a systemd unit, ulimit -n in a shell)",
            allowed=allowed, fitting=allowed - other_files, wanted=wanted,
        )  # fmt: skip
    return allowed - other_files
