"""Result types and query builders that all clients share."""

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from reprlib import repr as shortened
from typing import Any, cast, overload

import attrs
from msgspec import UNSET

from txvbcast.client.effects import DeliverCommitted, DeliverFailed
from txvbcast.client.failures import BadRequest, ClientClosed
from txvbcast.client.query import Barrier
from txvbcast.errors import Committed, Settlement, SubmissionError, unsettled
from txvbcast.wire import client_messages as wire
from txvbcast.wire.arguments import count, data, text

#: The number of keys in one page of a local listing.
LISTING_KEYS = 1000


@attrs.frozen
class KeyValue:
    """The value of a key, as returned by ``get``.

    :ivar version: the seq of the log entry that wrote the value.
    :ivar applied: the seq of the last entry that the node had applied when it read the value.
    """

    value: bytes
    version: int
    applied: int


class Outcomes(Sequence[Committed | SubmissionError]):
    """The outcomes of a ``submit_many`` call: a Committed or a SubmissionError for each payload, in order.

    Elements are created on access, because there may be very many.

    :ivar committed: the number of committed transactions.
    """

    def __init__(self, count: int) -> None:
        self.committed = 0
        self._count = count
        self._answered = 0
        self._runs: list[DeliverCommitted] = []
        self._sorted = True
        self._failed: dict[int, tuple[DeliverFailed, str | None]] = {}

    # --- called by the client ---

    def on_committed(self, told: DeliverCommitted) -> None:
        """Record the committed transactions in ``told``. Applications do not need to call this."""
        count = len(told.results)
        self._sorted = self._sorted and (not self._runs or self._runs[-1].place < told.place)
        self._runs.append(told)
        self.committed += count
        self._answered += count

    def on_failed(self, told: DeliverFailed) -> None:
        """Record the failed transactions in ``told``. Applications do not need to call this."""
        if told.request_ids:
            names = told.request_ids
            self._failed.update({index: (told, name) for index, name in zip(told.places, names, strict=True)})
        else:
            self._failed.update(dict.fromkeys(told.places, (told, None)))
        self._answered += len(told.places)

    @property
    def complete(self) -> bool:
        """Whether every transaction has an outcome."""
        return self._answered == self._count

    # --- for applications ---

    @property
    def failures(self) -> dict[int, SubmissionError]:
        """The errors of the failed transactions, by index.

        Transactions that failed together share one exception, unless it carries a request ID.
        """
        errors: dict[tuple[int, str | None], SubmissionError] = {}
        failures = {}
        for index, (told, name) in sorted(self._failed.items()):
            key = id(told), name
            if key not in errors:
                errors[key] = told.error(name)
            failures[index] = errors[key]
        return failures

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, index: int) -> Committed | SubmissionError: ...
    @overload
    def __getitem__(self, index: slice) -> list[Committed | SubmissionError]: ...

    def __getitem__(self, index: int | slice) -> Committed | SubmissionError | list[Committed | SubmissionError]:
        if isinstance(index, slice):
            return [self._at(each) for each in range(self._count)[index]]
        return self._at(range(self._count)[index])

    def __iter__(self) -> Iterator[Committed | SubmissionError]:
        return map(self._at, range(self._count))

    def _at(self, index: int) -> Committed | SubmissionError:
        failed = self._failed.get(index)
        if failed is not None:
            told, name = failed
            return told.error(name)
        if not self._sorted:
            self._runs.sort(key=lambda run: run.place)
            self._sorted = True
        run = self._runs[bisect_right(self._runs, index, key=lambda run: run.place) - 1]
        offset = index - run.place
        return run.with_reads or Committed(run.seq, run.index + offset, run.results[offset])


def is_linearizable(consistency: str) -> bool:
    """Return whether ``consistency`` selects a linearizable read.

    :raises ValueError: it is neither ``linearizable`` nor ``local``.
    """
    if consistency not in ("linearizable", "local"):
        raise ValueError(f"consistency must be linearizable or local, got {shortened(consistency)}")
    return consistency == "linearizable"


def get_keys(rm: str, key: str, consistency: str) -> wire.GetKeys:
    """Build the query for a key's value.

    :raises TypeError: an argument is not a str.
    :raises ValueError: the consistency is unknown.
    """
    return wire.GetKeys(1, text("rm", rm), (text("key", key),), is_linearizable(consistency), 1)


def ask_manager(rm: str, payload: bytes, consistency: str) -> wire.AskManager:
    """Build the query that reads a resource manager.

    :raises TypeError: an argument has the wrong type.
    :raises ValueError: the consistency is unknown.
    """
    return wire.AskManager(1, text("rm", rm), data("payload", payload), is_linearizable(consistency), 1)


def barrier(member: str | int, rm: str) -> Barrier:
    """Build the query for a read barrier on a member.

    :raises TypeError: an argument has the wrong type.
    """
    if isinstance(member, bool) or not isinstance(member, str | int):
        raise TypeError(f"member must be a member's name or ID, got {type(member).__name__}")
    return Barrier(1, text("rm", rm), (), True, 1, member)


class Items(list[wire.Item]):
    """A list of keys with their values and versions, in key order.

    :ivar applied: the seq at which the keys were read. A watch that starts after it misses no change.
    """

    applied = 0


def ask_outcome(request_id: str) -> wire.AskOutcome:
    """Build the query for a transaction's outcome.

    :raises TypeError: ``request_id`` is not a str.
    """
    return wire.AskOutcome(1, text("request_id", request_id))


def settle(request_id: str, since: int | None) -> wire.Settle:
    """Build the query that settles a request ID.

    :raises TypeError: an argument has the wrong type.
    :raises ValueError: ``since`` is negative.
    """
    return wire.Settle(1, text("request_id", request_id), 1, UNSET if since is None else count("since", since))


@contextmanager
def settling(request_id: str, since: int | None) -> Iterator[None]:
    """Convert the failure of the block's settlement to OutcomeUnknown, unless it is the application's mistake."""
    try:
        yield
    except BadRequest, ClientClosed:
        raise
    except SubmissionError as error:
        raise unsettled(error, request_id, since) from None


def settlement(settled: wire.Settled) -> Settlement:
    """Convert the response to :func:`settle`."""
    return Settlement(settled.applied, Committed(settled.seq, settled.index, settled.result) if settled.seq else None)


def key_value(values: wire.Values) -> KeyValue | None:
    """Convert the response to :func:`get_keys`. Return None if the key does not exist."""
    (value,) = values.values
    return KeyValue(value.value, value.version, values.applied) if value.version else None


def committed_or_none(outcome: wire.Outcome) -> Committed | None:
    """Convert the response to an AskOutcome query.

    None means that the outcome is unknown, and does not imply an abort.
    """
    return Committed(outcome.seq, outcome.index, outcome.result) if outcome.seq else None


def status_document(status: wire.Status) -> dict[str, Any]:
    """Decode the JSON object in a node's status response."""
    return cast(dict[str, Any], json.loads(status.document))
