"""The HTTP handlers that revoke the keys of certificates, and list them."""

from typing import Annotated

import msgspec
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.parsing import read_body, read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import body_of, recheck, respond
from txvbcast.data_node import DataNode
from txvbcast.node.user_admin import NotChanged, UserAdmin
from txvbcast.security.requirements import ADMIN
from txvbcast.wire.users import KEY_ID_PATTERN, NOTE_CHARS_MAX, RevokeKey


class RevocationBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/revocations``."""

    key_id: Annotated[str, msgspec.Meta(pattern=KEY_ID_PATTERN)]
    note: Annotated[str, msgspec.Meta(max_length=NOTE_CHARS_MAX)] = ""


class RevocationRequests:
    """The handlers of ``/v1/revocations``."""

    def __init__(self, node: DataNode, admin: UserAdmin) -> None:
        self._node = node
        self._admin = admin

    @route("GET", "/v1/revocations", ADMIN)
    async def list_all(self, request: Request) -> bytes:
        """List the revoked keys, sorted by key ID."""
        await self._node.read_barrier(parsing.timeout_s(read_query(request.uri, "timeout_ms")))
        recheck(request)
        found = sorted(self._admin.users.withdrawals.revoked.items())
        return respond(request, {"revocations": [{"key_id": key_id.hex(), "note": note} for key_id, note in found]})

    @route("POST", "/v1/revocations", ADMIN)
    async def revoke(self, request: Request) -> bytes:
        """Revoke a key for good. Revoking it again changes nothing."""
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        body = read_body(body_of(request), RevocationBody)
        key_id = bytes.fromhex(body.key_id)
        try:
            await self._admin.execute(RevokeKey(key_id, body.note), timeout_s)
        except NotChanged as error:
            raise Problem("aborted", str(error)) from error
        return respond(request, {"key_id": key_id.hex(), "note": self._admin.users.withdrawals.revoked[key_id]})
