"""The audit trail: one log line for each administrative request, whichever port has served it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from twisted.logger import Logger

from txvbcast.security.access import AuthContext, Trust
from txvbcast.security.log_once import LogOnce

log = Logger("txvbcast.audit")

OK: Final = "ok"
#: The outcome of a request whose client left first. The request may still take effect.
ABANDONED: Final = "abandoned"
#: The maximum length of the request, and of each field of its target.
FIELD_CHARS_MAX: Final = 1000

_FORMAT: Final = "{request} {target_json}: {outcome} (user={user_json}, credential={credential}, address={address})"


class AuditTrail:
    """Logs administrative requests. Anonymous callers cannot flood it: their failures are logged once an hour."""

    def __init__(self) -> None:
        self._should_log = LogOnce()

    def record(self, auth: AuthContext, address: str, request: str, target: Mapping[str, object], outcome: str) -> None:
        """Log a finished request.

        :param address: the client's ``HOST:PORT``.
        :param request: the HTTP method and path, or the gRPC method.
        :param target: JSON values that tell what the request concerned. They must not contain secrets.
        """
        if auth.trust is Trust.NONE and outcome != OK and not self._should_log(address.rpartition(":")[0]):
            return
        fields = {name: _limited(value) for name, value in target.items()}
        node_id = auth.credential.node_id if auth.credential else 0
        log.info(
            _FORMAT,
            request=request[:FIELD_CHARS_MAX],
            target=fields,
            target_json=_Json(fields),
            outcome=outcome,
            user=auth.user,
            user_json=_Json(auth.user),
            credential=_credential(auth) + (f" of node {node_id}" if node_id else ""),
            address=address,
        )


class _Json:
    """A value that is quoted in the message, so that it cannot pass for another field. JSON logs omit this copy."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __str__(self) -> str:
        return json.dumps(self._value, ensure_ascii=False)


def _limited(value: object) -> object:
    text = str(_Json(value))
    return value if len(text) <= FIELD_CHARS_MAX else f"{text[:FIELD_CHARS_MAX]}..."


def _credential(auth: AuthContext) -> str:
    if auth.is_admitted:
        return f"admitted {auth.credential or 'plaintext'}"
    if auth.credential is not None:
        return str(auth.credential)
    return "local socket" if auth.trust is Trust.LOCAL else "none"
