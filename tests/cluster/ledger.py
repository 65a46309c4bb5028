"""Resource managers that record their calls, and helpers that build flights for them."""

from collections.abc import Callable
from typing import Any

from zope.interface import implementer

from tests.core.samples import flight
from txvbcast.interfaces import IBatchResourceManager, IResourceManager, Run, Tx
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import Flight, Label

Answer = Any  # any result of prepare(), valid or not
Item = tuple[bytes, Label]


@implementer(IResourceManager)
class Ledger:
    """A resource manager that records its calls.

    :ivar answers: functions that return the result of ``prepare``, by payload. The default result is True.
    :ivar told: the method name and the payload of each call.
    """

    required_mode = "broadcast"

    def __init__(self, name: str = "ledger", applied_seq: int = 0) -> None:
        self.name = name
        self.applied_seq = applied_seq
        self.answers: dict[bytes, Callable[[], Answer]] = {}
        self.told: list[tuple[str, bytes]] = []
        self.transactions: list[Tx] = []

    def _note(self, what: str, tx: Tx) -> None:
        self.told.append((what, tx.payload))
        self.transactions.append(tx)

    def prepare(self, tx: Tx) -> Answer:
        self._note("prepare", tx)
        return self.answers.get(tx.payload, lambda: True)()

    def commit(self, tx: Tx) -> bytes:
        self._note("commit", tx)
        return b"did " + tx.payload

    def abort(self, tx: Tx) -> None:
        self._note("abort", tx)

    def snapshot(self) -> bytes:
        raise NotImplementedError

    def restore(self, state: bytes, seq: int) -> None:
        raise NotImplementedError


@implementer(IBatchResourceManager)
class BatchLedger(Ledger):
    """A ledger with the batch interface. Its votes are synchronous."""

    def prepare_many(self, run: Run) -> list[Answer]:
        return [self.prepare(tx) for tx in run]

    def commit_many(self, run: Run) -> list[bytes]:
        return [self.commit(tx) for tx in run]


def item(payload: bytes, request_id: str | None = None, rm: str = "ledger") -> Item:
    """Return the payload and the label of one transaction."""
    return payload, label_of_one(rm, request_id)


def flight_with(number: int, *items: Item, **more: Any) -> Flight:
    """Return a flight that contains ``items``."""
    return flight(
        number, items=tuple(payload for payload, _ in items), labels=tuple(label for _, label in items), **more
    )
