"""Assemble a node's etcd API: all gRPC services, plus the ``/version`` and ``/health`` endpoints."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from twisted.internet.interfaces import IReactorTime

from txvbcast.api.etcd.auth import AuthService
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.cluster import CLUSTER_VERSION, VERSION, ClusterService
from txvbcast.api.etcd.health_service import HealthService
from txvbcast.api.etcd.kv import KvService
from txvbcast.api.etcd.lease import LeaseService
from txvbcast.api.etcd.locks import LockService
from txvbcast.api.etcd.permissions import PermissionGuard
from txvbcast.api.etcd.require_leader import LeaderGuard
from txvbcast.api.etcd.snapshot import SnapshotService
from txvbcast.api.etcd.watch import WatchService
from txvbcast.api.grpc.calls import Method

_JSON: Final = "application/json"

#: A GET handler, which returns the HTTP status, body and content type.
Document = Callable[[], tuple[int, bytes, str]]


def methods(node: Backend, clock: IReactorTime) -> Sequence[Method]:
    """Return the methods of all services, wrapped with the "require leader" and permission checks."""
    leases = LeaseService(node)
    services = (
        KvService(node, clock),
        WatchService(node, clock),
        leases,
        LockService(node, clock, leases.new_id),
        ClusterService(node, clock),
        SnapshotService(node, clock),
        AuthService(node),
        HealthService(node, clock),
    )
    require_leader, require_permission = LeaderGuard(node, clock).guard, PermissionGuard(node).guard
    return tuple(require_leader(require_permission(method)) for service in services for method in service.methods())


def documents(node: Backend) -> Mapping[str, Document]:
    """Return the handlers for ``/version`` and ``/health``, which clients query before they make calls."""

    def version() -> tuple[int, bytes, str]:
        versions = {"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION}
        return 200, json.dumps(versions).encode(), _JSON

    def health() -> tuple[int, bytes, str]:
        serves = bool(node.driver.replica.master)
        return 200 if serves else 503, json.dumps({"health": str(serves).lower()}).encode(), _JSON

    return {"/version": version, "/health": health}
