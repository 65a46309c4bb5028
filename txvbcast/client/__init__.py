"""Clients for the native protocol: ``connect`` for Twisted, ``aio`` for asyncio, and ``blocking`` for other code.

Importing this package does not install a reactor.
"""

from txvbcast.client.effects import Event
from txvbcast.client.failures import BadRequest, ClientClosed, HistoryCompacted, Unreachable
from txvbcast.client.kv_results import ConditionFailed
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
    "ConditionFailed",
    "Credentials",
    "Event",
    "HistoryCompacted",
    "KeyValue",
    "Outcomes",
    "Unreachable",
    "connect",
]
