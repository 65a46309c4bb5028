"""Record a server's responses on a watch stream, separately for each watch."""

import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from http.client import HTTPException
from typing import Any, Final, Protocol

import attrs

from tests.api.etcd.requests import Document
from tests.api.etcd.translation import Translator

#: A response that has not arrived within this time counts as missing.
TIMEOUT_S: Final = 10.0


class Stream(Protocol):
    """A watch stream. Iterating over it blocks for each response, until the stream ends."""

    def __iter__(self) -> Iterator[Document]: ...

    def send(self, body: Document) -> None:
        """Send another request, if the protocol allows that on an open stream."""

    def close(self) -> None:
        """Close the stream, which also unblocks its reader."""


@attrs.define(eq=False)
class Watch:
    """The record of one watch.

    :ivar body: the create request, as sent to the server.
    :ivar compacted: the server's compaction revision when the watch was created.
    :ivar log: all responses for the watch, with each event as a separate item.
    :ivar newest: the server's revision of the last event.
    """

    body: Document
    compacted: int
    log: list[Any] = attrs.field(factory=list)
    is_open: bool = True
    newest: int = 0

    @property
    def key(self) -> str:
        """A key in the watched range, in base64."""
        return self.body.get("key") or "AA=="

    def is_comparable(self, event: Document) -> bool:
        """Return False for a deletion at the compaction revision, which etcd drops before 3.5.18 and txvbcast sends."""
        return event.get("type") != "DELETE" or int(event["kv"]["mod_revision"]) != self.compacted

    def is_due(self, put_at: int, deleted_at: int) -> bool:
        """Return whether an event is still expected, given that :attr:`key` was put and deleted at these revisions."""
        filters = self.body.get("filters", ())
        revisions = {"NOPUT": put_at, "NODELETE": deleted_at}
        wanted = [revision for name, revision in revisions.items() if name not in filters]
        start = int(self.body.get("start_revision", 0))
        return self.is_open and self.newest < max((each for each in wanted if each >= start), default=0)


class WatchStream:
    """The record of one watch stream on one server.

    :ivar watches: the watches, in order of creation.
    :ivar others: the responses that belong to no watch.
    :ivar is_complete: whether every expected response has arrived.
    """

    def __init__(self, stream: Stream, translator: Translator) -> None:
        self.watches: list[Watch] = []
        self.others: list[Any] = []
        self.is_complete = True
        self._stream = stream
        self._translator = translator
        self._created: list[Document] = []
        self._by_id: dict[str, Watch] = {}
        self._responses: queue.SimpleQueue[Document] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        try:
            for response in self._stream:
                self._responses.put(response)
        except (OSError, HTTPException, ValueError) as error:
            self._responses.put({"broken": type(error).__name__})
        self._responses.put({"ended": True})

    def send(self, body: Document) -> None:
        """Send another request. :meth:`await_responses` waits for its response."""
        self._stream.send(body)

    def await_responses(self, bodies: Sequence[Document]) -> None:
        """Wait for the immediate responses to the requests that were just sent."""
        self._created += [body["create_request"] for body in bodies if "create_request" in body]
        watches = len(self.watches) + sum("create_request" in body for body in bodies)
        others = len(self.others) + sum("progress_request" in body for body in bodies)
        self._read_until(lambda: len(self.watches) >= watches and len(self.others) >= others)
        for body in bodies:
            if "cancel_request" in body:
                self._read_until(partial(self._is_forgotten, body["cancel_request"].get("watch_id", "0")))

    def wait_for_events(self, put_at: int, deleted_at: int) -> None:
        """Wait for all events, up to the final put and delete of the watched keys at these revisions."""
        self._read_until(lambda: not any(watch.is_due(put_at, deleted_at) for watch in self.watches))

    def log(self) -> list[Any]:
        """Return all responses: one list for each watch, and one for the rest."""
        return [*(watch.log for watch in self.watches), self.others]

    def close(self) -> None:
        """Close the stream, and wait for its reader thread."""
        self._stream.close()
        self._reader.join()

    def _read_until(self, condition: Callable[[], bool]) -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while not condition():
            try:
                self._on_response(self._responses.get(timeout=max(until_s - time.monotonic(), 0.0)))
            except queue.Empty:
                self.is_complete = False
                return

    def _on_response(self, response: Document) -> None:
        watch_id = response.get("watch_id", "0")
        if response.get("created"):
            watch = Watch(self._created.pop(0) if self._created else {}, self._translator.compacted)
            self.watches.append(watch)
            self._by_id[watch_id] = watch
        known = self._by_id.get(watch_id)
        if known is None or not response.keys() & {"created", "canceled", "events"}:
            self.others.append(self._translator.from_server(response))
        elif "events" in response:
            self._on_events(known, response["events"])
        else:
            self._on_change(known, watch_id, response)

    def _on_change(self, watch: Watch, watch_id: str, response: Document) -> None:
        watch.log.append(self._translator.from_server(response))
        watch.is_open = not response.get("canceled")
        # After a compaction, the client still has to cancel the watch.
        if not watch.is_open and "compact_revision" not in response:
            del self._by_id[watch_id]

    def _is_forgotten(self, watch_id: str) -> bool:
        return watch_id not in self._by_id

    def _on_events(self, watch: Watch, events: Sequence[Document]) -> None:
        watch.log += map(self._translator.from_server, filter(watch.is_comparable, events))
        watch.newest = int(events[-1]["kv"]["mod_revision"])
