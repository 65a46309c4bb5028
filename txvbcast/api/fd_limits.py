"""File descriptors: how many programs may connect to this process, which needs some for itself and for its peers."""

from __future__ import annotations

import resource
from typing import Final

import attrs
from twisted.logger import Logger

from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners import http_channel
from txvbcast.api.native import protocol

log = Logger()

#: What a node has open itself: store, log, timers, ports, adapters, and connections to its peer port that say nothing.
OWN_FILES: Final = 128
#: A member has a link, and another one while that takes the place of the first.
LINKS_PER_MEMBER: Final = 2
#: Connections beyond those that are counted by the client port: of clients that come or go.
BESIDE: Final = 2 * protocol.BESIDE_MAX
#: However few descriptors there are, so many programs may connect to each port.
PROGRAMS_MIN: Final = 16


@attrs.frozen
class DescriptorBudget:
    """:ivar clients: that may be connected; :ivar requests: that programs may wait for at once on each port of HTTP."""

    clients: int
    requests: int


def allow_open_files(needed: int) -> int:
    """Let this process have so many open files, or as many as the system allows.

    :return: how many it may have.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return needed
    allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def share(clients_max: int, members: int, http_ports: int = 1) -> DescriptorBudget:
    """Find out how many programs may connect, so that members and operators always can.

    The limit of open files is raised as far as that is needed and allowed.  What it does not suffice for is logged.

    :param clients_max: that should be able to connect to the client port (``limits.clients``).
    :param http_ports: that programs send requests to: two if there is one for those that are written for etcd.
    """
    requests_max = HttpLimits().requests_max
    kept = OWN_FILES + LINKS_PER_MEMBER * members + BESIDE + http_ports * http_channel.BESIDE_MAX
    needed = kept + clients_max + http_ports * requests_max
    allowed = allow_open_files(needed)
    if allowed == needed:
        return DescriptorBudget(clients_max, requests_max)
    free = max(allowed - kept, (1 + http_ports) * PROGRAMS_MIN)
    clients = min(clients_max, free - http_ports * min(free // (1 + http_ports), protocol.BESIDE_MAX))
    shares = DescriptorBudget(clients, (free - clients) // http_ports)
    log.warn(
        "this process may have {allowed} open files, and {needed} are needed for limits.clients ({clients_max}) and "
        "HTTP: it takes {clients} clients, and {requests} requests by HTTP at once; raise the limit (LimitNOFILE= in a "
        "systemd unit, ulimit -n in a shell), or lower limits.clients",
        allowed=allowed, needed=needed, clients_max=clients_max, clients=shares.clients, requests=shares.requests,
    )  # fmt: skip
    return shares
