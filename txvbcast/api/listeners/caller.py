"""The identity and metadata of the client that makes a call."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from txvbcast.security.access import OPEN, AuthContext


@attrs.frozen
class CallInfo:
    """Who calls.  Calls with the same header fields may share one.

    :ivar metadata: by lower-case name; of a JSON request the header fields ``Grpc-Metadata-*``, without that prefix,
        and ``authorization``.
    :ivar peer: the client's address, ``HOST:PORT``.
    :ivar auth: who it is.
    """

    metadata: Mapping[str, str]
    peer: str
    auth: AuthContext = OPEN
