"""Invariants 1, 2 and 5: every node applies the same entries in the same order, and no batch of transactions twice."""

from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.messages import Entry, FlightId


class Agreement(SimObserver):
    """A check that compares the entries that the nodes apply."""

    def __init__(self) -> None:
        self.canonical: dict[int, tuple[Entry, bool]] = {}
        self.applied: dict[tuple[int, int], int] = {}
        self.flights: dict[FlightId, int] = {}

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Check an entry that a node is about to apply.

        :raises Violation: if the entry is out of order, differs from another node's, or repeats a flight (a batch of
            transactions) that is already in the log.
        """
        self.note(node.node_id, node.start_number, entry, dead)

    def on_restore(self, node: SimNode, seq: int) -> None:
        """Advance the node's applied position to ``seq``, because it has restored a snapshot taken there.

        :raises Violation: if the snapshot is older than the node's last applied entry.
        """
        before = self.applied.get((node.node_id, node.start_number), 0)
        if seq < before:
            raise Violation(
                f"invariant 2: node {node.node_id} restored a snapshot at seq {seq}, although it had already applied "
                f"seq {before}"
            )
        self.applied[node.node_id, node.start_number] = seq

    def on_revert(self, node_id: int) -> None:
        node = self.world.nodes[node_id]
        # The image may have been taken between two slices of an entry.
        self.applied[node_id, node.start_number] = max(node.driver.applied, node.begun_seq)

    def on_history_lost(self) -> None:
        kept = last_seq(self.world.applied)
        self.canonical = {seq: each for seq, each in self.canonical.items() if seq <= kept}
        self.flights = {flight: seq for flight, seq in self.flights.items() if seq <= kept}

    def note(self, node_id: int, start: int, entry: Entry, dead: bool) -> None:
        """Check that a node applies ``entry`` in order, and that all other nodes applied the same entry at that seq.

        :param start: the number that identifies this start of the node's process.
        """
        before = self.applied.get((node_id, start), 0)
        if entry.first != before + 1:
            raise Violation(
                f"invariant 2: node {node_id} applied entries out of order: seq {entry.seq} after seq {before}"
            )
        self.applied[node_id, start] = entry.seq
        known = self.canonical.setdefault(entry.seq, (entry, dead))
        if known != (entry, dead):
            raise Violation(
                f"invariant 1: nodes applied different entries at seq {entry.seq}: node {node_id} applied {entry} "
                f"(fenced: {dead}), but another node applied {known}"
            )
        if entry.flight is not None:
            at = self.flights.setdefault(entry.flight.id, entry.seq)
            if at != entry.seq:
                raise Violation(
                    f"invariant 5: transaction batch {entry.flight.id} is in the log twice, at seq {at} and seq "
                    f"{entry.seq}"
                )
