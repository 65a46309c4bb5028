"""Tests of resource managers that share a log entry with a key-value command that is applied in slices."""

from collections.abc import Callable, Iterator
from typing import Any

from twisted.trial import unittest

from tests.cluster.ledger import BatchLedger, Item, Ledger, flight_with, item
from tests.core.samples import entry
from txvbcast.actions.manager import ActionsManager
from txvbcast.api.native.external_managers import ExternalManagerHost, ExternalManagerQueries
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.builtin.users import UsersManager
from txvbcast.client.external_manager import ExternalManagerRunner
from txvbcast.kv import executor
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.security.users import Users
from txvbcast.wire import actions, users
from txvbcast.wire.client_messages import AskWork
from txvbcast.wire.external_messages import Chunk, Offer, encode_state_message, state_manager
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import DeleteRangeOp, encode_command
from txvbcast.wire.messages import LEVEL

DELETE = item(encode_command(DeleteRangeOp(b"k", b"l")), rm="kv")


def external(payload: bytes) -> Item:
    return item(payload, rm="external")


class Node:
    """Every kind of resource manager, and an instance of the external one that polls as it does on the native port."""

    def __init__(self) -> None:
        self.plain, self.batch, self.instance = Ledger("plain"), BatchLedger("batch"), Ledger("external")
        self.external = ExternalManager("external")
        built_in = UsersManager(Users()), ActionsManager(), KeyValueManager(), KeyValueManager("second")
        self.managers = ResourceManagers([*built_in, self.plain, self.batch, self.external, self.external.state])
        self.managers.on_level(LEVEL, 1)
        self.applied = 1
        self.result = ApplyResult()
        self.at_end: list[Callable[[], None]] = []
        self.host = ExternalManagerHost(self.external, self.at_end.append)
        self.queries = ExternalManagerQueries(self.poll)
        self.runner = ExternalManagerRunner(self.instance)
        self.sent: list[bytes] = []
        self.poll(self.runner.question)
        list(self.apply(external(b"first"), *(item(put_payload(f"k{each}", b""), rm="kv") for each in range(40))))

    def poll(self, query: AskWork) -> None:
        if work := self.queries.ask_work(self.host, query, self.applied):
            self.sent += [tx.payload for tx in work.performed]
            self.runner.take(work)
            self.at_end.append(lambda: self.poll(self.runner.question))

    def end_turn(self) -> None:
        for _ in range(5):
            if self.at_end:
                self.at_end.pop(0)()

    def apply(self, *items: Item) -> Iterator[None]:
        """Apply the next entry, and yield between its slices."""
        seq = self.applied + 1
        result: Any = self.managers.apply(entry(seq, flight_with(seq, *items)), skipped=False)
        while not isinstance(result, ApplyResult):
            self.end_turn()
            yield
            try:
                next(result)
            except StopIteration as end:
                result = end.value
        self.applied, self.result = seq, result
        self.end_turn()

    def outcome(self) -> object:
        *_, checksum = self.managers.checksum(self.applied)
        return self.result, checksum, self.plain.told, self.batch.told, self.instance.told, self.sent


class SlicedEntryTests(unittest.SynchronousTestCase):
    def test_waiting_poll_receives_an_entry_once_when_it_is_complete(self) -> None:
        self.patch(executor, "STEP_KEYS", 3)
        for items in ((external(b"a"), external(b"b"), DELETE), (external(b"a"), DELETE, external(b"b"))):
            node = Node()
            self.assertEqual({tuple(node.sent) for _ in node.apply(*items)}, {(b"first",)})
            self.assertEqual(node.sent, [b"first", b"a", b"b"])

    def test_lagging_instance_receives_only_the_entries_before_the_partial_one(self) -> None:
        self.patch(executor, "STEP_KEYS", 3)
        node = Node()
        next(node.apply(external(b"a"), DELETE))
        work = node.external.work(node.external.register("", self), AskWork(1, "external", 0), node.applied)
        self.assertEqual((work.applied, [tx.payload for tx in work.performed]), (2, [b"first"]))

    def test_target_of_a_barrier_is_no_partial_entry(self) -> None:
        self.patch(executor, "STEP_KEYS", 3)
        node = Node()
        self.assertEqual({node.external.last_seq_up_to(node.applied) for _ in node.apply(external(b"a"), DELETE)}, {2})
        self.assertEqual(node.external.last_seq_up_to(node.applied), 3)

    def test_slices_change_nothing_for_any_kind_of_manager(self) -> None:
        def neighbours(name: str, upload: Offer | Chunk) -> list[Item]:
            run = actions.ProposeRun(actions.RunRequest(name, name), "eve", 0, 1000, (1,))
            return [
                *(item(name.encode(), rm=rm) for rm in ("plain", "batch", "external")),
                item(encode_state_message(upload), rm=state_manager("external")),
                item(put_payload(name, b""), rm="second"),
                item(users.encode_command(users.AddRole(name)), rm=users.USERS_MANAGER),
                item(actions.encode_command(run), rm=actions.ACTIONS_MANAGER),
            ]

        items = *neighbours("before", Offer("me", 1)), DELETE, *neighbours("after", Chunk("me", 0, 2, b"state", True))
        whole, sliced = Node(), Node()
        self.assertEqual(list(whole.apply(*items)), [])
        self.assertEqual((whole.external.state.seq, whole.result.results[-1]), (2, b""))
        self.patch(executor, "STEP_KEYS", 3)
        self.assertGreater(len(list(sliced.apply(*items))), 1)
        self.assertEqual(sliced.outcome(), whole.outcome())
