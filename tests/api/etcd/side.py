"""One of the two servers that are compared."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, Protocol

import attrs

from tests.api.etcd.over_json import Answer
from tests.api.etcd.requests import AwaitExpiry, Call, Document, OpenWatch, Request, SendWatch, Verbatim
from tests.api.etcd.translation import Translator
from tests.api.etcd.watching import Stream, WatchStream

_EVERYTHING = {"key": "AA==", "range_end": "AA=="}
#: How often it is looked whether a lease has run out, and for how long at most.
_LOOK_S = 0.05
_EXPIRY_MAX_S = 30.0
#: What is said of a stream that lacks one.
MISSING: Final = "an answer is missing"


class Lost(Exception):
    """A server cannot be brought to where a sequence begins."""


class Connection(Protocol):
    """A way to send requests: JSON or gRPC."""

    def send(self, path: str, body: Document) -> None:
        """Begin a call; :meth:`receive` ends it."""

    def send_verbatim(self, method: str, path: str, text: str) -> None:
        """The same with any text."""

    def receive(self) -> Answer:
        """The answer to what was sent last."""

    def watch(self, bodies: Sequence[Document]) -> Stream:
        """Open a stream of watches."""

    def close(self) -> None:
        """End it."""


class Side:
    """A server, and what it has answered in the present sequence.

    :ivar streams: of watches, by the number of the request that opened them.
    """

    def __init__(self, connection: Connection) -> None:
        self.streams: dict[int, WatchStream] = {}
        self._connection = connection
        self._translator = Translator(0)

    def begin(self) -> None:
        """Leave no key, no lease and no history from before."""
        self.end()
        for lease in self.ask("lease/leases", {}).get("leases", ()):
            self.ask("lease/revoke", lease)
        self.ask("kv/put", {"key": "AA=="})
        revision = self.ask("kv/deleterange", _EVERYTHING)["header"]["revision"]
        self.ask("kv/compaction", {"revision": revision, "physical": True})
        self._translator = Translator(int(revision))

    def end(self) -> None:
        """Close the streams."""
        for stream in self.streams.values():
            stream.close()
        self.streams.clear()

    def close(self) -> None:
        """Close all connections."""
        self.end()
        self._connection.close()

    def ask(self, path: str, body: Document) -> Document:
        """The answer to a request that is none of the sequence.

        :raises Lost: it is refused.
        """
        self._connection.send(path, body)
        answer = self._connection.receive()
        if answer.is_error:
            raise Lost(f"{path} {body} is refused between two sequences: {answer}")
        document: Document = answer.document
        return document

    def send(self, request: Request) -> None:
        """Begin what :meth:`receive` ends."""
        match request:
            case Call():
                self._connection.send(request.path, self._translator.to_server(request.body))
            case Verbatim():
                self._connection.send_verbatim(request.method, request.path, request.text)
            case OpenWatch():
                self._bodies = self._comparable(self._translator.to_server(request.bodies), [])
                stream = self._connection.watch(self._bodies)
                self.streams[request.number] = WatchStream(stream, self._translator)
            case SendWatch():
                opened = self.streams[request.stream]
                watches = [watch.body for watch in opened.watches if watch.is_open]
                self._bodies = self._comparable(self._translator.to_server([request.body]), watches)
                for body in self._bodies:
                    opened.send(body)

    def _comparable(self, bodies: list[Document], watches: list[Document]) -> list[Document]:
        """Leave out progress requests while a watch of the stream starts at a future revision.

        etcd 3.4.23 answers them. Since 3.4.38 etcd ignores them, and so does txvbcast.
        """
        watches = watches + [body["create_request"] for body in bodies if "create_request" in body]
        if all(int(watch.get("start_revision", 0)) <= self._translator.newest for watch in watches):
            return bodies
        return [body for body in bodies if "progress_request" not in body]

    def receive(self, request: Request) -> Answer | str | None:
        """The answer, free of what is the server's own; a stream has a log, of which this says only what it lacks."""
        match request:
            case OpenWatch() | SendWatch():
                stream = self.streams[request.stream]
                stream.answered(self._bodies)
                return None if stream.is_whole else MISSING
            case AwaitExpiry():
                self._await_expiry(self._translator.to_server(request.key))
                return None
        answer = self._connection.receive()
        if isinstance(request, Verbatim) and not request.has_words:
            return _without_words(answer)
        if _chooses_lease(request) and not answer.is_error:
            self._translator.lease_granted(request.number, answer.document)
        if isinstance(request, Call) and request.path == "kv/compaction" and not answer.is_error:
            self._translator.compacted = int(self._translator.to_server(request.body["revision"]))
        if "leader" in answer.document:
            self._translator.elected(request.number, answer.document)
        return attrs.evolve(answer, document=self._translator.from_server(answer.document))

    def _await_expiry(self, key: str) -> None:
        until_s = time.monotonic() + _EXPIRY_MAX_S
        while "kvs" in self.ask("kv/range", {"key": key}) and time.monotonic() < until_s:
            time.sleep(_LOOK_S)

    # --- watches ---

    def watched_keys(self) -> set[str]:
        """One key of each open watch, in base64."""
        return {watch.key for stream in self.streams.values() for watch in stream.watches if watch.is_open}

    def change(self, keys: Sequence[str]) -> None:
        """Put these keys and delete them, so that their watches have a last event; :meth:`settle` waits for it."""
        puts = [{"request_put": {"key": key}} for key in keys]
        deletions = [{"request_delete_range": {"key": key}} for key in keys]
        answers = [self.ask("kv/txn", {"success": operations}) for operations in (puts, deletions)]
        self._changed_at = [int(answer["header"]["revision"]) for answer in answers]
        self._translator.newest = self._changed_at[-1]

    def settle(self) -> None:
        """Wait until every event has come."""
        for stream in self.streams.values():
            stream.settle(*self._changed_at)


def _chooses_lease(request: Request) -> bool:
    """Whether it asks the server for the id of a new lease."""
    return isinstance(request, Call) and request.path == "lease/grant" and "ID" not in request.body


def _without_words(answer: Answer) -> Answer:
    """The same, but for how the error is worded."""
    document = answer.document
    if isinstance(document, dict):
        document = {name: "some words" if isinstance(value, str) else value for name, value in document.items()}
    return attrs.evolve(answer, document=document)
