"""What a server sends on a stream of watches, by watch."""

from __future__ import annotations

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

#: What has not come after this time is taken for missing.
PATIENCE_S: Final = 10.0


class Stream(Protocol):
    """The answers to requests for watches, as they come: iterating waits for the next, until the stream ends."""

    def __iter__(self) -> Iterator[Document]: ...

    def send(self, body: Document) -> None:
        """One more request, if this kind of stream takes one now."""

    def close(self) -> None:
        """End the stream, also for who waits for the next answer."""


@attrs.define(eq=False)
class Watch:
    """One watch.

    :ivar body: the request that created it, as the server got it.
    :ivar compacted: the server's compaction revision when the watch was created.
    :ivar log: everything that was said of it, each event by itself.
    :ivar newest: the revision of the last event, as the server counts.
    """

    body: Document
    compacted: int
    log: list[Any] = attrs.field(factory=list)
    is_open: bool = True
    newest: int = 0

    @property
    def key(self) -> str:
        """In base64: one that lies in its range."""
        return self.body.get("key") or "AA=="

    def is_comparable(self, event: Document) -> bool:
        """Return False for a deletion at the compaction revision, which etcd drops before 3.4.34 and txvbcast sends."""
        return event.get("type") != "DELETE" or int(event["kv"]["mod_revision"]) != self.compacted

    def is_due(self, put_at: int, deleted_at: int) -> bool:
        """Whether an event is still to come, after :attr:`key` was put and then deleted at these revisions."""
        filters = self.body.get("filters", ())
        revisions = {"NOPUT": put_at, "NODELETE": deleted_at}
        wanted = [revision for name, revision in revisions.items() if name not in filters]
        start = int(self.body.get("start_revision", 0))
        return self.is_open and self.newest < max((each for each in wanted if each >= start), default=0)


class WatchStream:
    """One stream of one server.

    :ivar watches: in the order in which they were created.
    :ivar others: what was said of none of them.
    :ivar is_whole: no answer has been missing.
    """

    def __init__(self, stream: Stream, translator: Translator) -> None:
        self.watches: list[Watch] = []
        self.others: list[Any] = []
        self.is_whole = True
        self._stream = stream
        self._translator = translator
        self._created: list[Document] = []
        self._by_id: dict[str, Watch] = {}
        self._answers: queue.SimpleQueue[Document] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        try:
            for answer in self._stream:
                self._answers.put(answer)
        except (OSError, HTTPException, ValueError) as error:
            self._answers.put({"broken": type(error).__name__})
        self._answers.put({"ended": True})

    def send(self, body: Document) -> None:
        """One more request; :meth:`answered` waits for what follows."""
        self._stream.send(body)

    def answered(self, bodies: Sequence[Document]) -> None:
        """Wait for what these requests, which were sent last, are answered at once."""
        self._created += [body["create_request"] for body in bodies if "create_request" in body]
        for body in bodies:
            if "create_request" in body:
                self._read_until(_grows(self.watches))
            elif "progress_request" in body:
                self._read_until(_grows(self.others))
            else:
                watch_id = body["cancel_request"].get("watch_id", "0")
                self._read_until(partial(self._is_forgotten, watch_id))

    def settle(self, put_at: int, deleted_at: int) -> None:
        """Wait for every event, the last of which come from these changes of the watches' keys."""
        self._read_until(lambda: not any(watch.is_due(put_at, deleted_at) for watch in self.watches))

    def log(self) -> list[Any]:
        """All that was said: a list for each watch, and one for the rest."""
        return [*(watch.log for watch in self.watches), self.others]

    def close(self) -> None:
        """End it."""
        self._stream.close()
        self._reader.join()

    def _read_until(self, condition: Callable[[], bool]) -> None:
        until_s = time.monotonic() + PATIENCE_S
        while not condition():
            try:
                self._on_answer(self._answers.get(timeout=max(until_s - time.monotonic(), 0.0)))
            except queue.Empty:
                self.is_whole = False
                return

    def _on_answer(self, answer: Document) -> None:
        watch_id = answer.get("watch_id", "0")
        if answer.get("created"):
            watch = Watch(self._created.pop(0) if self._created else {}, self._translator.compacted)
            self.watches.append(watch)
            self._by_id[watch_id] = watch
        known = self._by_id.get(watch_id)
        if known is None or not answer.keys() & {"created", "canceled", "events"}:
            self.others.append(self._translator.from_server(answer))
        elif "events" in answer:
            self._on_events(known, answer["events"])
        else:
            self._on_change(known, watch_id, answer)

    def _on_change(self, watch: Watch, watch_id: str, answer: Document) -> None:
        watch.log.append(self._translator.from_server(answer))
        watch.is_open = not answer.get("canceled")
        if not watch.is_open and "compact_revision" not in answer:  # else the client is still to cancel it
            del self._by_id[watch_id]

    def _is_forgotten(self, watch_id: str) -> bool:
        return watch_id not in self._by_id

    def _on_events(self, watch: Watch, events: Sequence[Document]) -> None:
        watch.log += map(self._translator.from_server, filter(watch.is_comparable, events))
        watch.newest = int(events[-1]["kv"]["mod_revision"])


def _grows(answers: Sequence[Any]) -> Callable[[], bool]:
    """Tells whether there are more than now."""
    count = len(answers)
    return lambda: len(answers) > count
