"""The audit trail: one log line for each administrative request, whichever port has served it."""

import json
import time
from collections.abc import Mapping
from typing import Any, Final

import attrs
from twisted.logger import Logger

from txvbcast.security.access import Access, Action, AuthContext, Open, Trust
from txvbcast.security.log_once import RESET_INTERVAL_S, LogOnce

log = Logger("txvbcast.audit")

OK: Final = "ok"
#: The outcome of a request whose client left first. The request may still take effect.
ABANDONED: Final = "abandoned"
#: The maximum length of the request, and of each field of its target.
FIELD_CHARS_MAX: Final = 1000

#: An allowance ends with this many records, or with this many characters in their requests and targets.
RECORDS_MAX: Final = 100
CHARS_MAX: Final = 64_000
#: Further users share the allowances of the empty name.
ALLOWANCES_MAX: Final = 1024
#: The interval at which the numbers of omitted records are logged.
COUNT_INTERVAL_S: Final = 60.0

_DENIED: Final = ("forbidden", "permission-denied", "unauthenticated")
_MAY_TAKE_EFFECT: Final = (OK, "started", ABANDONED, "outcome-unknown")

_FORMAT: Final = "{request} {target_json}: {outcome} (user={user_json}, credential={credential}, address={address})"


@attrs.define
class _Allowance:
    """The part of an allowance that is left, and the number of omitted records that has not been logged yet."""

    records: int = RECORDS_MAX
    chars: int = CHARS_MAX
    omitted: int = 0


class AuditTrail:
    """Logs administrative requests, so that failing ones cannot flood the log.

    The failures of anonymous callers are logged once an hour per address. Each user has one hourly allowance for denied
    requests and, unless the user is an operator, one for other failures. Beyond these, requests are only counted.

    :param reactor: provides IReactorTime, for logging the counts. Without it, only :meth:`close` and a new hour do.
    """

    def __init__(self, reactor: Any = None, access: Access | None = None) -> None:
        self._reactor = reactor
        self._access = access or Open()
        self._seconds = time.monotonic if reactor is None else reactor.seconds
        self._should_log = LogOnce(self._seconds)
        self._allowances: dict[tuple[str, str], _Allowance] = {}
        self._since_s = self._seconds()
        self._timer: Any = None

    def close(self) -> None:
        """Log the remaining counts, and use no more timers."""
        self._reactor = None
        self._log_counts()

    def record(self, auth: AuthContext, address: str, request: str, target: Mapping[str, object], outcome: str) -> None:
        """Log a finished request.

        :param address: the client's ``HOST:PORT``.
        :param request: the HTTP method and path, or the gRPC method.
        :param target: JSON values that tell what the request concerned. They must not contain secrets.
        """
        if auth.trust is Trust.NONE and outcome != OK and not self._should_log(address.rpartition(":")[0]):
            return
        fields = {name: _limited(value) for name, value in target.items()}
        if not self._is_within_allowance(auth, outcome, len(request[:FIELD_CHARS_MAX]) + len(json.dumps(fields))):
            return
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

    def _is_within_allowance(self, auth: AuthContext, outcome: str, chars: int) -> bool:
        """Return whether a record is logged, and otherwise count it."""
        if outcome in _MAY_TAKE_EFFECT or auth.trust is Trust.NONE:
            return True
        kind = "denied" if outcome in _DENIED else "failed"
        if kind == "failed" and self._access.may(auth, Action.OPERATE):
            return True
        if self._seconds() - self._since_s >= RESET_INTERVAL_S:
            self._log_counts()
            self._allowances, self._since_s = {}, self._seconds()
        has_own = (auth.user, kind) in self._allowances or len(self._allowances) < ALLOWANCES_MAX
        left = self._allowances.setdefault((auth.user if has_own else "", kind), _Allowance())
        if left.records > 0 and left.chars > 0:
            left.records, left.chars = left.records - 1, left.chars - chars
            return True
        left.omitted += 1
        if self._timer is None and self._reactor is not None:
            self._timer = self._reactor.callLater(COUNT_INTERVAL_S, self._log_counts)
        return False

    def _log_counts(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None
        for (user, kind), allowance in self._allowances.items():
            if allowance.omitted:
                # Readers of the trail expect the same fields in every record.
                fields: dict[str, Any] = {"request": "", "target": {}, "credential": "", "address": "", "user": user}
                text = "omitted {count} further {outcome} requests (user={user_json})"
                log.info(text, count=allowance.omitted, outcome=kind, user_json=_Json(user), **fields)
                allowance.omitted = 0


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
