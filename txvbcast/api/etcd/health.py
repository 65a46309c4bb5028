"""etcd's health endpoints: ``/health``, ``/livez`` and ``/readyz``."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.grpc.gateway import JSON, TEXT, Document, Page, WebRequest
from txvbcast.wire.kv_limits import AlarmKind

#: A health check, which returns the reason for its failure, or an empty string.
Check = Callable[[], str]

_NO_LEADER: Final = "RAFT NO LEADER"  # the same text as etcd's


def why_not_ready(node: Backend) -> str:
    """Return why clients should prefer another node, or an empty string if they need not."""
    view = node.driver.view
    if stalled := node.stalled():
        return stalled
    if not view.master:
        return _NO_LEADER
    return "" if view.is_normal or view.serves_during_copy else f"the node is {view.state.value.replace('_', ' ')}"


class HealthEndpoints:
    """The health endpoints of one node.

    Liveness does not depend on the cluster, so that a probe restarts neither an absent node nor the survivors of a lost
    quorum.

    :param stopping: returns the reason for the node's shutdown, or an empty string while it runs.
    :param strict_health: False if ``/health`` fails only without a master.
    """

    def __init__(self, node: Backend, stopping: Check, strict_health: bool) -> None:
        self._node = node
        self._strict_health = strict_health
        self._stopping = stopping

    def documents(self) -> Mapping[str, Document]:
        """Return the handlers by path. As in etcd, each check of ``/livez`` and ``/readyz`` has its own path too."""
        live: dict[str, Check] = {"serializable_read": lambda: ""}
        ready = {"data_corruption": self._why_corrupt, **live, "linearizable_read": self._why_not_ready}
        found: dict[str, Document] = {"/health": self._health}
        for path, checks in (("/livez", live), ("/readyz", ready)):
            found[path] = partial(_run_checks, checks)
            found |= {f"{path}/{name}": partial(_run_checks, {name: check}) for name, check in checks.items()}
        # Unlike in etcd, a learner serves clients, so it passes /readyz.
        found["/readyz/non_learner"] = partial(_run_checks, {"non_learner": self._why_learner})
        return found

    def _why_learner(self) -> str:
        return "the node is a learner" if self._node.is_learner else ""

    def _health(self, request: WebRequest) -> Page:
        reason = self._alarm(request.arguments.get("exclude", ())) if self._strict_health else ""
        if request.arguments.get("serializable", [""])[0] != "true":
            reason = reason or (self._why_not_ready() if self._strict_health else self._why_no_master())
        document = {"health": "false" if reason else "true", "reason": reason}
        return 503 if reason else 200, JSON, json.dumps(document, separators=(",", ":")).encode()

    def _alarm(self, excluded: Sequence[str]) -> str:
        kinds = (alarm.kind.value for alarm in self._node.kv.alarms)
        return next((f"ALARM {kind}" for kind in kinds if kind not in excluded), "")

    def _why_no_master(self) -> str:
        return self._node.stalled() or ("" if self._node.driver.view.master else _NO_LEADER)

    def _why_corrupt(self) -> str:
        is_corrupt = any(alarm.kind is AlarmKind.CORRUPT for alarm in self._node.kv.alarms)
        return "alarm activated: CORRUPT" if is_corrupt else ""

    def _why_not_ready(self) -> str:
        # gRPC's health service leaves the last two out, because connected clients and liveness probes act on it.
        driver = self._node.driver
        return self._stopping() or why_not_ready(self._node) or driver.view.level_wait or driver.lag_reason()


def _run_checks(checks: Mapping[str, Check], request: WebRequest) -> Page:
    """Run the checks that the request does not exclude. List them if one fails, or if the request is verbose."""
    excluded = request.arguments.get("exclude", ())
    reasons = {name: check() for name, check in checks.items() if name not in excluded}
    lines = "".join(f"[-]{name} failed: {why}\n" if why else f"[+]{name} ok\n" for name, why in reasons.items())
    if any(reasons.values()):
        return 503, TEXT, lines.encode()
    return 200, TEXT, f"{lines if 'verbose' in request.arguments else ''}ok\n".encode()
