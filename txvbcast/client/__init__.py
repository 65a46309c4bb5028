"""Clients of a cluster, over its client port: ``connect`` for programs with Twisted, ``blocking`` for others.

Importing this installs no reactor.
"""

from txvbcast.client.effects import Event
from txvbcast.client.failures import BadRequest, ClientClosed, HistoryCompacted, Unreachable
from txvbcast.client.reactor_client import Client, connect
from txvbcast.client.results import KeyValue, Outcomes
from txvbcast.security.client_credentials import ClientCredentials as Credentials

#: The former name of :class:`HistoryCompacted`.
ChangesLost = HistoryCompacted

__all__ = [
    "BadRequest",
    "ChangesLost",
    "Client",
    "ClientClosed",
    "Credentials",
    "Event",
    "HistoryCompacted",
    "KeyValue",
    "Outcomes",
    "Unreachable",
    "connect",
]
