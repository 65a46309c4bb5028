"""Send requests over gRPC, as etcd's own clients do."""

import queue
from collections.abc import Iterator, Sequence
from typing import Any, Final

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict

from tests.api.etcd.over_json import TIMEOUT_S, Response
from tests.api.etcd.requests import Document
from txvbcast.api.etcd.rpcs import STREAMING, UNARY

_UNARY: Final = {method.json_path.removeprefix("/v3/"): method for method in UNARY.values()}
_KEEP_ALIVE: Final = STREAMING["/etcdserverpb.Lease/LeaseKeepAlive"]
_WATCH: Final = STREAMING["/etcdserverpb.Watch/Watch"]
_OPTIONS: Final = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]


class GrpcConnection:
    """A gRPC connection to one server.

    :param address: HOST:PORT.
    """

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address, _OPTIONS)
        self._unary = {path: self._call("unary_unary", method) for path, method in _UNARY.items()}
        self._keep_alive = self._call("stream_stream", _KEEP_ALIVE)
        self._watch = self._call("stream_stream", _WATCH)

    def _call(self, kind: str, method: Any) -> Any:
        serialize, parse = method.request.SerializeToString, method.response.FromString
        return getattr(self._channel, kind)(method.path, request_serializer=serialize, response_deserializer=parse)

    def send(self, path: str, body: Document) -> None:
        """Start a call. :meth:`receive` returns its response."""
        if path == "lease/keepalive":
            responses = self._keep_alive(iter([_message(_KEEP_ALIVE, body)]), timeout=TIMEOUT_S)
            self._result = lambda: next(responses)
        else:
            self._result = self._unary[path].future(_message(_UNARY[path], body), timeout=TIMEOUT_S).result

    def receive(self) -> Response:
        """Wait for the response to the last request."""
        try:
            return Response("OK", "", _document(self._result()))
        except grpc.RpcError as error:
            return Response(error.code().name, "", {"message": error.details()})

    def watch(self, bodies: Sequence[Document]) -> GrpcStream:
        """Open a watch stream."""
        return GrpcStream(self._watch, bodies)

    def close(self) -> None:
        self._channel.close()


class GrpcStream:
    """A gRPC watch stream. Iterating over it blocks for each response, until the stream ends."""

    def __init__(self, call: Any, bodies: Sequence[Document]) -> None:
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        for body in bodies:
            self.send(body)
        self._responses = call(iter(self._requests.get, None))

    def send(self, body: Document) -> None:
        """Send another request on the stream."""
        self._requests.put(_message(_WATCH, body))

    def __iter__(self) -> Iterator[Document]:
        try:
            yield from map(_document, self._responses)
        except grpc.RpcError as error:
            yield {"error": error.code().name, "message": error.details()}

    def close(self) -> None:
        """Cancel the stream, which also unblocks its reader."""
        self._responses.cancel()
        self._requests.put(None)


def _message(method: Any, body: Document) -> Any:
    return ParseDict(dict(body), method.request())


def _document(message: Any) -> Document:
    """Convert a message to the JSON object that etcd's gateway would return."""
    document: Document = MessageToDict(message, preserving_proto_field_name=True)
    return document
