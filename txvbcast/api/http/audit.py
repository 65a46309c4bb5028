"""Record administrative HTTP requests in the audit trail."""

import re
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec
from twisted.python.failure import Failure

from txvbcast.config import Address
from txvbcast.security.audit import ABANDONED, OK

#: The fields of a query, a body or a response that are logged. Any other field might hold a secret.
_FIELDS: Final = frozenset({
    "action", "allow", "allow_actions", "allow_announce", "change_id", "confirmed", "dry_run", "expected_ms", "forbid",
    "forbid_actions", "forbid_announce", "grant", "hosts", "id", "key_id", "kind", "member", "name", "node_id",
    "outcome", "peer", "revision_jump", "revoke", "role", "roles", "source", "to", "user",
})  # fmt: skip
#: The fields of a response that identify what the request has created.
_CREATED: Final = ("change_id", "confirmed", "id", "node_id")
#: Matches a token that was given instead of its ID.
_TOKEN_IN_PATH: Final = re.compile(r"(?<=/tokens/).{17,}")

_decoder: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def audit(request: Any) -> None:
    """Record ``request`` when its response is complete. Call this before the handler reads the body."""
    client = request.getClientAddress()
    address = str(Address(client.host, client.port)) if getattr(client, "port", 0) else "local"
    line = f"{request.method.decode('latin-1')} {_TOKEN_IN_PATH.sub('...', request.path.decode('latin-1'))}"
    query = parse_qsl(request.uri.partition(b"?")[2].decode("latin-1"))
    target = {name: value for name, value in query if name in _FIELDS} | _body_fields(request)

    def finished(lost: Failure | None) -> None:
        response = request.document if isinstance(request.document, dict) else {}
        if lost is not None and request.code not in (401, 403):
            outcome = ABANDONED
        elif request.code < 400:
            outcome = OK
            target.update((name, response[name]) for name in _CREATED if response.get(name) is not None)
        else:
            outcome = str(response.get("type", request.code)).rpartition(":")[2]
        request.site.trail.record(request.auth, address, line, target, outcome)

    request.is_audited = True
    request.notifyFinish().addBoth(finished)


def _body_fields(request: Any) -> dict[str, object]:
    content = request.content.read()
    request.content.seek(0)
    try:
        body = _decoder.decode(content)
        fields = {name: msgspec.json.decode(value) for name, value in body.items() if name in _FIELDS}
    except ValueError, msgspec.MsgspecError, RecursionError:
        return {}
    return fields | ({"password": "..."} if "password" in body else {})
