"""A resource manager for simulated nodes. It records its calls, and can reject transactions or delay its votes."""

from collections.abc import Callable

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.interfaces import IQueryableResourceManager, Refused, Tx
from txvbcast.sim.base.managers import SimManager

_SNAPSHOT_DECODER = msgspec.msgpack.Decoder(list[tuple[int, bytes]])


@implementer(IQueryableResourceManager)
class Recorder(SimManager):
    """A resource manager that records its calls and checks that they are legal.

    A payload of the form ``key=value`` also sets a register, which clients can read.

    :ivar applied: the (seq, payload) pair of each applied transaction, in order.
    :ivar registers: the current value of each register.
    :ivar prepared: the transactions that were accepted and are not yet committed or aborted.
    :ivar voting: the transactions whose vote is still pending.
    :ivar aborted: the payloads of aborted transactions.
    :ivar released: the transactions aborted in this incarnation, which must not be committed any more.
    :ivar refuse: returns the reason to vote against a transaction, or an empty string to accept it.
    :ivar wrong: called with a description of each illegal call.
    :ivar is_abort_excused: returns whether a transaction may be committed although it was aborted.
    :ivar later: schedules a delayed vote. None makes the recorder vote immediately.
    :ivar held: the votes that are withheld while ``holding`` is true.
    """

    name = "recorder"
    required_mode = "broadcast"

    def __init__(self) -> None:
        self.applied_seq = 0
        self.applied: list[tuple[int, bytes]] = []
        self.registers: dict[bytes, bytes] = {}
        self.prepared: dict[tuple[str, int], Tx] = {}
        self.voting: set[tuple[str, int]] = set()
        self.aborted: list[bytes] = []
        self.released: set[tuple[str, int, bytes]] = set()
        self.refuse: Callable[[Tx], str] = lambda tx: ""
        self.wrong: Callable[[str], None] = _raise
        self.is_abort_excused: Callable[[Tx], bool] = lambda tx: False
        self.later: Callable[[Callable[[], None]], None] | None = None
        self.holding = False
        self.held: list[tuple[Deferred[bool | Refused], Tx]] = []

    def prepare(self, tx: Tx) -> bool | Refused | Deferred[bool | Refused]:
        """Vote on a transaction: immediately, after a delay, or when :meth:`answer` releases the withheld votes."""
        self.voting.add((tx.flight, tx.index))
        if not self.holding and self.later is None:
            return self._vote(tx)
        deferred: Deferred[bool | Refused] = Deferred()
        if self.later is not None:
            self.later(lambda: deferred.callback(self._vote(tx)))
        else:
            self.held.append((deferred, tx))
        return deferred

    def answer(self) -> None:
        """Cast the votes on transactions that were withheld while ``holding`` was true."""
        held, self.held = self.held, []
        for deferred, tx in held:
            deferred.callback(self._vote(tx))

    def _vote(self, tx: Tx) -> bool | Refused:
        if (tx.flight, tx.index) not in self.voting:
            return True  # already applied, so there is nothing to prepare
        self.voting.remove((tx.flight, tx.index))
        reason = self.refuse(tx)
        if reason:
            return Refused(reason)
        if (tx.flight, tx.index) in self.prepared:
            self.wrong(f"prepare {tx} a second time")
        self.prepared[tx.flight, tx.index] = tx
        self.released.discard((tx.flight, tx.index, tx.payload))  # the node has repeated its vote
        return True

    def commit(self, tx: Tx) -> bytes:
        """Record the transaction as applied, and update its register."""
        if (tx.flight, tx.index, tx.payload) in self.released and not self.is_abort_excused(tx):
            self.wrong(f"commit {tx}, which it has already aborted")
        if self.prepared.pop((tx.flight, tx.index), tx).payload != tx.payload:
            self.wrong(f"commit {tx} in place of another one that it has prepared")
        self.voting.discard((tx.flight, tx.index))
        self.applied.append((tx.seq, tx.payload))
        self._set(tx.payload)
        return b"done " + tx.payload

    def abort(self, tx: Tx) -> None:
        """Release a prepared transaction."""
        if self.prepared.pop((tx.flight, tx.index), None) is None:
            self.wrong(f"abort {tx}, which it has not prepared")
        self.released.add((tx.flight, tx.index, tx.payload))
        self.aborted.append(tx.payload)

    def query(self, payload: bytes) -> bytes:
        """Return the value of the register ``payload``, or None, in MessagePack."""
        return msgspec.msgpack.encode(self.registers.get(payload))

    def snapshot(self) -> bytes:
        """Serialize the list of applied transactions."""
        return msgspec.msgpack.encode(self.applied)

    def restore(self, state: bytes, seq: int) -> None:
        """Restore the applied transactions and the registers from a snapshot."""
        self.released.clear()  # the aborts that precede a restore decide nothing
        self.applied = _SNAPSHOT_DECODER.decode(state)
        self.registers = {}
        for _, payload in self.applied:
            self._set(payload)

    def _set(self, payload: bytes) -> None:
        key, found, value = payload.partition(b"=")
        if found:
            self.registers[key] = value


def _raise(what: str) -> None:
    raise ValueError(f"a resource manager was asked to {what}")
