"""How a page that one node has served goes on at another one.

A browser shows what the page asks another node for only if that node allows it, and it has a login for each node
apart.  So a node gives whoever watches it a pass for each of the others: made with a key that the other one has told
it, good for an hour, and for nothing but to watch.  A page of anybody else has none.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from txvbcast.config.addresses import parse_address
from txvbcast.security import sessions
from txvbcast.security.access import AuthContext, Trust, Unauthenticated


def _nobody() -> Mapping[int, tuple[str, str]]:
    return {}


@attrs.frozen
class ViewerTokens:
    """The pages of the cluster's nodes.

    :ivar own_key: of this one; empty: there are no passes for it.
    :ivar others: where browsers reach each other one, and its key.
    """

    own_key: str = ""
    others: Callable[[], Mapping[int, tuple[str, str]]] = _nobody
    wall_s: Callable[[], float] = time.time

    def passes(self, auth: AuthContext) -> list[dict[str, Any]]:
        """What the page of ``visitor`` has to know of the others; an empty pass: he has to log in there."""
        return [
            {
                "node_id": node_id,
                "address": address,
                "pass": sessions.begin(auth.user, key.encode(), self.wall_s()) if key else "",
            }
            for node_id, (address, key) in self.others().items()
            if address
        ]

    def holder(self, told: str, auth: AuthContext) -> AuthContext:
        """Who shows a pass of another node.

        :param auth: who he is without it.
        :raises Unauthenticated: it is none, or it has ended.
        """
        user = sessions.owner(told, lambda name: self.own_key.encode(), self.wall_s())
        if user is None:
            raise Unauthenticated("this is no pass for the page of this node, or it has ended: load the page anew")
        return AuthContext(Trust.NAMED, user) if user and not auth.may_everything else auth

    def sources(self) -> str:
        """The others, for a content policy, which has no way to write an address of IPv6."""
        known = (parse_address(address) for address, _ in self.others().values() if address)
        return " ".join(str(address) for address in known if ":" not in address.host)
