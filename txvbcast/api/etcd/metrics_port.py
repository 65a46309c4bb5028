"""The optional port that serves etcd's metrics and health endpoints without credentials (``listen.etcd_metrics``)."""

from collections.abc import Mapping
from typing import Any, Final

from txvbcast.api.exposition import Exporter
from txvbcast.api.grpc.deadlines import Deadlines
from txvbcast.api.grpc.gateway import Document, Gateway, Page, WebRequest
from txvbcast.api.grpc.gateway_http1 import JsonSite
from txvbcast.api.listeners.http_channel import BESIDE_MAX, ConnectionLimiter
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.security.access import OPEN

#: The maximum number of connections. At the limit, a new connection evicts the one that has been idle longest.
CONNECTIONS_MAX: Final = BESIDE_MAX
_HEALTH_PATHS: Final = ("/health", "/livez", "/readyz")
#: No endpoint takes a request body.
_BODY_BYTES_MAX: Final = 1024


def metrics_site(exporter: Exporter, of_etcd_port: Mapping[str, Document], reactor: Any) -> JsonSite:
    """Return an HTTP/1.1 site that serves ``exporter``'s metrics and the etcd port's health endpoints only."""

    async def metrics(request: WebRequest) -> Page:
        body, content_type = await exporter.render(request.fields.get("accept", ""))
        return 200, content_type, body

    documents = {path: document for path, document in of_etcd_port.items() if path.startswith(_HEALTH_PATHS)}
    documents["/metrics"] = metrics
    return JsonSite(
        Gateway((), documents, _BODY_BYTES_MAX, Deadlines(reactor), lambda token, address: OPEN),
        _BODY_BYTES_MAX,
        ConnectionLimiter(CONNECTIONS_MAX - BESIDE_MAX),
        lambda connection, method: None,
        ReceiveBudget(reactor),
        reactor,
        lambda: False,
    )
