"""The identity and metadata of a call's client."""

from collections.abc import Mapping

import attrs

from txvbcast.security.access import OPEN, AuthContext


@attrs.frozen
class CallInfo:
    """The caller of an etcd API method.  Calls with identical headers may share an instance.

    :ivar metadata: the gRPC metadata, by lower-case name.  For a JSON request, these are ``authorization`` and the
        ``Grpc-Metadata-*`` headers without their prefix.
    :ivar peer: the client's address, ``HOST:PORT``.
    :ivar auth: the authenticated caller.
    """

    metadata: Mapping[str, str]
    peer: str
    auth: AuthContext = OPEN
