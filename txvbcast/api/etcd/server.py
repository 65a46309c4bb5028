"""Assemble a node's etcd API: all gRPC services, plus the endpoints for the version, health and metrics."""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence

from twisted.internet.interfaces import IReactorTime

from txvbcast.api.etcd.auth import AuthService
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.cluster import CLUSTER_VERSION, VERSION, ClusterService
from txvbcast.api.etcd.health import HealthEndpoints
from txvbcast.api.etcd.health_service import HealthService
from txvbcast.api.etcd.kv import KvService
from txvbcast.api.etcd.lease import LeaseService
from txvbcast.api.etcd.locks import LockService
from txvbcast.api.etcd.new_node import once_caught_up
from txvbcast.api.etcd.permissions import PermissionGuard
from txvbcast.api.etcd.require_leader import LeaderGuard
from txvbcast.api.etcd.snapshot import SnapshotService
from txvbcast.api.etcd.watch import WatchService
from txvbcast.api.grpc.calls import Method
from txvbcast.api.grpc.gateway import JSON, TEXT, Document, Page, WebRequest
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.config import EtcdConfig
from txvbcast.errors import Forbidden, NoQuorum
from txvbcast.security.access import AuthContext, Unauthenticated


def methods(
    node: Backend,
    clock: IReactorTime,
    settings: EtcdConfig | None = None,
    responses: ResponseBudget | None = None,
    timeouts: IReactorTime | None = None,
) -> Sequence[Method]:
    """Return the methods of all services, wrapped with the "require leader" and permission checks."""
    responses = responses or ResponseBudget(clock)
    services = (
        KvService(node, clock, responses),
        WatchService(node, clock, (settings or EtcdConfig()).progress_interval_s, responses),
        LeaseService(node, clock, responses),
        LockService(node, clock),
        ClusterService(node, clock),
        SnapshotService(node, timeouts or clock),
        AuthService(node),
        HealthService(node, clock),
    )
    require_leader, require_permission = LeaderGuard(node, clock).guard, PermissionGuard(node).guard
    return tuple(
        require_leader(require_permission(once_caught_up(node, method)))
        for service in services
        for method in service.methods()
    )


def documents(
    node: Backend,
    stopping: Callable[[], str],
    render_metrics: Callable[[str], Awaitable[tuple[bytes, str]]],
    by_header: Callable[[str, str], Awaitable[AuthContext]],
    strict_health: bool = True,
    render_public: Callable[[str], Awaitable[tuple[bytes, str]]] | None = None,
) -> Mapping[str, Document]:
    """Return the handlers of the GET endpoints. Only ``/metrics`` needs a permission, as on the HTTP port.

    :param stopping: returns the reason for the node's shutdown, or an empty string while it runs.
    :param render_metrics: returns the metrics and their content type, given an ``Accept`` header.
    :param by_header: authenticates a caller, given an ``Authorization`` header and the client's address.
    :param strict_health: the setting ``etcd.strict_health``.
    :param render_public: like ``render_metrics``, for callers without a permission. If None, they are rejected.
    """

    def version(request: WebRequest) -> Page:
        versions = {"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION}
        return 200, JSON, json.dumps(versions).encode()

    async def metrics(request: WebRequest) -> Page:
        auth, header = request.auth, request.fields.get("authorization")
        render = render_metrics
        try:
            if header and not (auth.has_all_permissions or auth.is_admitted):
                auth = await by_header(header, request.peer.rpartition(":")[0])
            node.access.check_known(auth)
        except (Unauthenticated, Forbidden) as error:
            if render_public is None:
                return 403 if isinstance(error, Forbidden) and auth.user else 401, TEXT, f"{error}\n".encode()
            render = render_public
        except NoQuorum as error:
            return 503, TEXT, f"{error}\n".encode()
        body, content_type = await render(request.fields.get("accept", ""))
        return 200, content_type, body

    return {"/version": version, "/metrics": metrics, **HealthEndpoints(node, stopping, strict_health).documents()}
