"""The log applies a transaction of a forward session at most once."""

from twisted.trial import unittest

from tests.node.test_added_managers import Node
from txvbcast.errors import Committed, OutcomeUnknown
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers.dedup import FORWARD_SESSIONS_MAX, DedupLimits
from txvbcast.node.managers.resource_managers import ApplyResult
from txvbcast.node.managers.witness import Witness
from txvbcast.wire.kv import put_payload
from txvbcast.wire.labels import requests
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, Mode


def numbered(session: int, first: int = 1, count: int = 1) -> Label:
    return Label(count, "kv", first=first, forward_session=f"{session:04}")


def apply(node: Node, *labels: Label) -> ApplyResult:
    node.seq += 1
    items = (put_payload("key", b"value"),) * sum(label.count for label in labels)
    flight = Flight(FlightId(1, 1, node.seq), Mode.BROADCAST, 0, 1, items, labels=labels)
    return node.managers.apply(Entry(node.seq, 1, flight), False)


class ForwardDedupTests(unittest.SynchronousTestCase):
    def test_duplicate_gets_the_original_result_after_a_snapshot_and_on_a_witness(self) -> None:
        source, witness = Node(), Node()
        witness.managers = Witness([KeyValueManager()])
        original = Committed(1, 1, apply(source, numbered(1, count=2)).results[1])
        for node in (Node().restore(source), witness.restore(source), source):
            self.assertEqual(apply(node, Label(1, "kv"), numbered(1, first=2, count=2)).repeats, {1: original})
            checksum = node.state()[0].checksum
            self.assertEqual(apply(node, numbered(1, first=3)).repeats[0].seq, 2)
            self.assertEqual(node.state()[0].checksum, checksum)

    def test_request_ids_and_forward_sessions_neither_collide_nor_evict_each_other(self) -> None:
        node, labels = Node(limits=DedupLimits(results=1, sessions=1)), (Label(1, "kv", "0001", 1), numbered(1))
        self.assertEqual(apply(node, *labels).repeats, {})
        self.assertEqual([each.seq for each in apply(node, *labels).repeats.values()], [1, 1])

    def test_transaction_whose_result_was_evicted_is_not_applied_again(self) -> None:
        node = Node(limits=DedupLimits(results=2))
        apply(node, numbered(1), numbered(2, count=3))
        repeats = apply(node, numbered(1), numbered(2, count=2)).repeats
        self.assertEqual(list(map(type, repeats.values())), [OutcomeUnknown, OutcomeUnknown, Committed])
        self.assertEqual(repeats[0].code, "result-dropped")

    def test_transaction_of_an_evicted_session_is_not_applied_again(self) -> None:
        source = Node()
        for session in range(FORWARD_SESSIONS_MAX + 1):
            self.assertEqual(apply(source, numbered(session)).repeats, {})
        for node in (Node().restore(source), source):
            repeats = apply(node, numbered(0), numbered(1)).repeats
            self.assertEqual(list(map(type, repeats.values())), [OutcomeUnknown, Committed])

    def test_resource_managers_see_no_request_id(self) -> None:
        self.assertEqual(list(requests([numbered(1, count=2)])), [None, None])
