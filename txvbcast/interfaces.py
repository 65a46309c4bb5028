"""The contracts between txvbcast and the applications on a node.

Names and duties; the patent's client software, registration and notification modules
meet the cluster here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Union

import attrs
from zope.interface import Attribute, Interface

from txvbcast.wire.labels import requests
from txvbcast.wire.messages import Label, Mode

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred  # which the command line does not need, and loads for long


@attrs.frozen
class Tx:
    """A transaction as a resource manager sees it.

    :ivar flight: names the batch that it came in, as ``origin.incarnation.number``.
    :ivar index: its place among the items proposed in that flight.
    :ivar seq: its log entry; 0 while it is only being prepared.
    """

    rm: str
    payload: bytes
    mode: Mode
    flight: str
    index: int
    seq: int = 0
    request_id: str | None = None


@attrs.frozen
class Refused:
    """A resource manager's No, with a reason for the client."""

    reason: str


#: What ``prepare`` may answer.
PrepareAnswer = Union[bool, Refused]


class IResourceManager(Interface):
    """The application on each node: votes on transactions and performs them.

    ``commit`` must be deterministic: the same transactions in the same order give the
    same state and the same results on every node.  An exception from it stops the node,
    because its state would no longer be the others'.
    """

    name = Attribute("The name by which transactions address it.")
    applied_seq = Attribute(
        "The seq up to which the state of this manager holds the log; 0 for one that starts empty. "
        "At start the node performs every later entry again. A manager that keeps its state on disk "
        "writes this number in the same step."
    )

    def prepare(tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        """Vote on a transaction of mode ``2pc`` or ``3pc``.

        True: this node can perform it, and keeps what it needs for that until ``commit`` or
        ``abort`` of the same transaction.  False or :class:`Refused`: it cannot; nothing is
        kept, and neither ``commit`` nor ``abort`` follows.

        While a Deferred has not fired the others may go on without this vote: ``commit`` then comes
        first, and nothing follows the answer; or the transaction is given up, and ``abort`` follows a True.
        """

    def commit(tx: Tx) -> bytes:
        """Perform a transaction; the result goes to the client that asked this node.

        It may come without a ``prepare`` here: in mode ``broadcast``, and for what the
        others decided while this node was away.
        """

    def abort(tx: Tx) -> None:
        """Release what ``prepare`` kept: the transaction will not be performed.

        An exception is logged, and the node goes on.
        """

    def snapshot() -> bytes:
        """The whole state as of the last ``commit``, from which ``restore`` makes the same again; never empty.

        The node calls it now and then, and answers nobody meanwhile.  With the states of all its managers on disk it
        need not keep the log before them.  While one raises, or gives nothing, the whole log is kept.
        """

    def restore(state: bytes, seq: int) -> None:
        """Replace the state by a snapshot taken at ``seq``, perhaps on another node; ``commit`` goes on behind that.

        At start it is called only if ``applied_seq`` is below ``seq``.
        """


@attrs.frozen
class Run:
    """Transactions of one resource manager that came in one flight.

    Iterating gives a :class:`Tx` for each, with its request id; whoever needs only the payloads saves making them.

    :ivar flight: as in :class:`Tx`; indices: the place of each among the items proposed in that flight.
    :ivar seq: their log entry; 0 while they are only being prepared; epoch: that of the master who has ordered it.
    :ivar labels: what clients call them, said once for many.
    """

    rm: str
    mode: Mode
    flight: str
    seq: int
    indices: Sequence[int]
    payloads: Sequence[bytes]
    labels: Sequence[Label]
    epoch: int = 0

    def __len__(self) -> int:
        return len(self.payloads)

    def __iter__(self) -> Iterator[Tx]:
        for index, payload, request in zip(self.indices, self.payloads, requests(self.labels), strict=True):
            request_id = request.text if request is not None else None
            yield Tx(self.rm, payload, self.mode, self.flight, index, self.seq, request_id)


class IBatchResourceManager(IResourceManager):
    """One that votes on many transactions in one call, and performs many: what the call itself costs is paid once."""

    def prepare_many(run: Run) -> Sequence[PrepareAnswer]:
        """Vote on the transactions of ``run``, in their order; the answer to each, now.

        It is called instead of ``prepare``. If it raises, none of the transactions is prepared.
        """

    def commit_many(run: Run) -> list[bytes]:
        """Perform the transactions of ``run`` in their order; the result of each.

        It has the effect of one ``commit`` after the other, and is called instead of them.
        """


#: A row of a resource manager: a tuple, or a :class:`msgspec.Struct` that is ``array_like``, of plain immutable values
#: (bytes, str, int, float, bool, None, tuples of these).
Row = Any


class IIncrementalResourceManager(IResourceManager):
    """One whose state is rows under keys: it hands over those that have changed, so that no size holds the node up.

    What they hold has to follow from the transactions alone: nodes compare it, and one that has something else than
    most others stops.

    It keeps them in memory, so its ``applied_seq`` is 0 when the node starts.  Nodes do not call its ``snapshot`` and
    ``restore``.

    It may have an attribute ``all_rows_changed``, as may its tables, which is looked at right before
    :meth:`changed_rows`.  If that is true, these are all the rows that there are: what is on disk goes without a merge.
    """

    row_type = Attribute(
        "What a row is, as msgspec knows types: ``tuple[bytes, int]``, or a Struct. Those with ``gc=False`` cost "
        "Python's garbage collection nothing. Later versions may add fields with defaults to a Struct."
    )

    def changed_rows() -> dict[str, Row | None] | Iterator[tuple[str, Row | None] | None]:
        """What has changed since the last call, at first since the beginning; None for a row that is gone.

        A dictionary is the node's from now on.  An iterator gives each row once, as it was at the call; the node reads
        it while it performs further transactions.  One that needs long for the next row gives None in between.
        """

    def restore_rows(rows: dict[str, Row], seq: int) -> None:
        """Replace the state by ``rows``, all there are as of ``seq``; the dictionary is the manager's from now on."""


class ITable(Interface):
    """Further rows of a resource manager, of a type of their own.

    An :class:`IIncrementalResourceManager` may have them in an attribute ``tables``, by name.  They are given back
    before its own rows.  Corruption checks compare them, so they too must follow from the transactions alone.
    """

    row_type = Attribute("As that of the manager's own rows.")

    def changed_rows() -> dict[str, Row | None] | Iterator[tuple[str, Row | None] | None]:
        """As that of the manager."""

    def restore_rows(rows: dict[str, Row], seq: int) -> None:
        """As that of the manager."""


class IScannableRows(Interface):
    """An incremental resource manager or a table that can list all the rows it has in memory.

    Corruption checks hash these rows. Without this interface they hash each row as ``changed_rows`` last reported it,
    which misses a later change in memory. They also replace a corrupt snapshot, so ``restore_rows`` must accept them.
    """

    def all_rows() -> Iterator[tuple[str, Row] | None]:
        """Return every row once, in any order, as it is at the time of this call.

        The call must be quick. The node reads the iterator while it applies further transactions, and may abandon it.
        An iterator that needs a long time for the next row yields None in between.
        """


class ILevelManager(IResourceManager):
    """One that does more once no node has an earlier program."""

    def on_level(level: int, seq: int) -> None:
        """From entry ``seq`` on every member's program understands that level; the same on every node.

        It is told once in the log, and again when the log is performed again.
        """


class IRevisionedResourceManager(IResourceManager):
    """A resource manager that hands out rising numbers, such as revisions, which must never be used twice."""

    def jump_revision(min_revision: int, seq: int) -> None:
        """Continue far above every number used so far, and at ``min_revision`` or higher.

        Called on every node when entry ``seq`` is applied, the first after a restore or another recovery that may
        have lost writes. It must be deterministic, like ``commit``.
        """


class IBoundedResourceManager(IResourceManager):
    """One that cannot take any number of transactions."""

    objection = Attribute(
        "Why this node should take no more transactions for it now; empty: it may. What is under way is performed."
    )


class IResourceManagerFactory(Interface):
    """Makes resource managers from a configuration; found as a Twisted plugin."""

    plugin = Attribute("The name by which an item of ``resource_managers`` asks for it.")

    def make(name: str, options: Mapping[str, object]) -> IResourceManager:
        """A new manager that transactions address as ``name``.

        :raises ValueError: ``options`` cannot be used; the text names the one and what was expected.
        """


class IObserver(Interface):
    """Told of what happens in the cluster; may not block."""

    def observe(event: Mapping[str, object]) -> None:
        """One event: ``id`` (rising), ``kind``, ``node_id``, ``reason``, ``time_s`` and facts of that kind."""


#: Facts about a change that the estimator understands; an adapter may give others too, which are kept for people.
#: Bytes, bytes per second and seconds, as the names say.
FACTS: Mapping[str, str] = {
    "expected_s": "how long the platform itself says that the change will take, from now on",
    "remaining_bytes": "what is still to be copied",
    "bandwidth_bytes_per_s": "how fast it is copied",
    "dirty_bytes_per_s": "how fast the guest changes what was copied already",
    "downtime_s": "how long the guest stands still at the end, as measured or expected",
    "memory_bytes": "the guest's memory as a whole",
    "memory_delta_bytes": "how much memory is added, or taken when negative",
    "vcpu_delta": "how many CPUs are added, or taken when negative",
}


@attrs.frozen
class Clearance:
    """The cluster's word to an adapter: the platform may be let go now.

    :ivar confirmed: the others know of the absence and go on without this node.
    :ivar unsafe: why the cluster cannot afford it; empty when it can, or did not say in time.
    """

    confirmed: bool
    unsafe: str = ""


class IChangeSink(Interface):
    """Where an adapter says what the virtualization layer does to this node.

    A change is named by ``source_id``, the platform's own name for it (an event id, a job).  ``sequence``
    is any number that rises with the platform's events about it (a time stamp in microseconds, a
    document's number): what is not above the last one applied is a repeat and changes nothing.

    None of these raises for what a platform says, whatever it is, and none blocks.
    """

    kinds = Attribute("The kinds of change that are wanted; others are passed over.")

    def begin(
        kind: str,
        facts: Mapping[str, object],
        source_id: str,
        holdable: bool,
        sequence: int | None = None,
        hold_s: float | None = None,
        member: int | None = None,
    ) -> Deferred[Clearance]:
        """A change begins.  One that is under way already is brought up to date instead.

        :param kind: one of :data:`txvbcast.config.CHANGE_KINDS`; one that was not configured is passed over.
        :param facts: see :data:`FACTS`.
        :param holdable: the platform waits until the adapter lets it go; the node then waits its turn,
            decides its own flights first, and announces.
        :param hold_s: so long at most: the bound, with what the adapter itself still needs taken off.
        :param member: the node id of another member that it happens to: a third party's word.
        :returns: fires, and never fails, when the platform may be let go: confirmed, or the bound is over,
            or the change has ended; at once when it is not to be announced.
        """

    def update(source_id: str, facts: Mapping[str, object], sequence: int | None = None) -> None:
        """New facts about a change under way; they replace those of the same names."""

    def end(source_id: str, outcome: str, sequence: int | None = None) -> None:
        """It is over: ``done``, ``cancelled`` or ``failed``."""

    def in_progress() -> tuple[str, ...]:
        """The ``source_id`` of each change that this sink has begun and not ended, oldest first.

        After a new connection an adapter asks its platform for the present state, ends what is over,
        and begins what it has missed.
        """

    def under_way() -> tuple[str, ...]:
        """The former name of :meth:`in_progress`."""

    def connected(where: str) -> None:
        """The platform can be heard; ``where`` names it for people."""

    def lost(problem: str) -> None:
        """It cannot be heard now, and why; the adapter goes on trying.  Logged once, however often it is said."""

    def paused(pause_s: float, evidence: str, loaded: bool = False) -> None:
        """This node was stopped for about ``pause_s`` without a word; ``evidence`` says how that is known.

        :param loaded: this machine was loaded from a saved state, which may be an old one, and is otherwise
            the same machine.  The node compares with the others before it goes on.
        """

    def doubted(evidence: str) -> None:
        """This machine is another one than before: a clone that runs on with the memory of its original.

        The node's disk is not to be taken for the one that it was.  The node goes on as a new disk that
        keeps its log.
        """

    def stop_node(reason: str) -> None:
        """This node must not go on, whatever the protocol says."""


@attrs.frozen
class AdapterContext:
    """What an adapter is given to work with.

    :ivar reactor: timers, connections, processes and threads.
    :ivar node_id: this node.
    :ivar node_name: its name, by which a platform may know it.
    :ivar members: the node id of each member's name.
    :ivar data_dir: where an adapter may keep a file of its own, named after its plugin.
    """

    reactor: Any
    node_id: int
    node_name: str
    members: Mapping[str, int]
    data_dir: Path


class IChangeAdapter(Interface):
    """Learns of configuration changes from a virtualization layer.

    It never blocks the reactor, and loses nothing for good: when its platform cannot be heard it says so,
    tries again with growing pauses, and then asks for the present state.
    """

    kinds = Attribute("The kinds of change that it can tell of.")

    def start(sink: IChangeSink) -> None:
        """Register for the changes; tell ``sink`` of them from now on."""

    def stop() -> Deferred[None] | None:
        """Tell of no more, and let go of whatever is held.  It is never called while the adapter calls its sink."""


class IChangeAdapterFactory(Interface):
    """Makes adapters from a configuration; found as a Twisted plugin."""

    plugin = Attribute("The name by which an item of ``adapters`` asks for it.")

    def make(options: Mapping[str, object], surroundings: AdapterContext) -> IChangeAdapter:
        """A new adapter, not yet started.

        :raises ValueError: ``options`` cannot be used; the text names the one and what was expected.
        """


# Their earlier names.
Go = Clearance
Surroundings = AdapterContext

__all__ = [
    "AdapterContext",
    "Clearance",
    "FACTS",
    "Go",
    "IBatchResourceManager",
    "IBoundedResourceManager",
    "IChangeAdapter",
    "IChangeAdapterFactory",
    "IChangeSink",
    "IIncrementalResourceManager",
    "ILevelManager",
    "IObserver",
    "IResourceManager",
    "IResourceManagerFactory",
    "IRevisionedResourceManager",
    "IScannableRows",
    "PrepareAnswer",
    "Refused",
    "Row",
    "Run",
    "Surroundings",
    "Tx",
]
