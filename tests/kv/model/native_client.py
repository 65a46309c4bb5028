"""The model's client of the native port, with all commands and watch queries on one connection."""

from itertools import count
from typing import Any

from tests.kv.model.client import Client
from tests.kv.model.reference import KeyState, Mismatch
from tests.kv.model.subscription import Subscription
from txvbcast.wire import client_messages as m
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.key_names import range_of
from txvbcast.wire.kv_operations import RangeOp, Txn, TxnCommand, decode_outcome, encode_command
from txvbcast.wire.messages import Mode

EXPECTED_FAILURES = (m.FailureKind.NO_QUORUM, m.FailureKind.OUTCOME_UNKNOWN, m.FailureKind.ABORTED)


def state_of(key: m.KeyState) -> KeyState:
    return KeyState(key.key, key.revision, key.value, key.create_revision, key.writes, key.lease)


def with_reads(transaction: TxnCommand) -> TxnCommand:
    """Add reads to each branch: of the first key that it writes, before it does, and of all keys at the end."""
    then, otherwise = (
        (RangeOp(*range_of(branch[0].key)), *branch, RangeOp(b"", None))
        for branch in map(transaction.chosen, (True, False))
    )
    return TxnCommand((Txn(transaction.steps[0].compares, len(then), len(otherwise)), *then, *otherwise))


class NativeClient(Client):
    port, unit = "native", "seq"

    def __init__(self, *arguments: Any) -> None:
        self._told: dict[Subscription, int] = {}  # the offset in a large entry, which is valid on every node
        super().__init__(*arguments)

    def _connect(self) -> None:
        self._connection = self._open()
        self._decoder: FrameDecoder[m.ClientMessage] = FrameDecoder(family=CLIENTS)
        self._numbers = count(1)
        self._commands: dict[int, tuple[Any, int]] = {}
        self._queries: dict[int, Subscription] = {}
        self._send(m.ClientHello(1, 1, f"{self.random.getrandbits(64):x}", require_quorum=True))

    def _disconnect(self) -> None:
        self._connection.close()

    def _send(self, message: Any) -> None:
        self._connection.send(encode_frame(message))

    def submit(self, command: Any) -> None:
        if isinstance(command, TxnCommand):
            command = with_reads(command)
        number = next(self._numbers)
        self._commands[number] = command, len(self.reference.outcomes)
        self._send(m.Submit(number, "kv", Mode.BROADCAST, 5000, number, 0, (encode_command(command),), with_reads=(0,)))

    def _watch(self, subscription: Subscription) -> None:
        number, told = next(self._numbers), self._told.get(subscription, 0)
        self._queries[number] = subscription
        self._send(m.AskChanges(number, "kv", subscription.prefix.decode(), subscription.next or None, told))

    def _cancel(self, subscription: Subscription) -> None:
        (number,) = [number for number, each in self._queries.items() if each is subscription]
        del self._queries[number]
        self._send(m.Unfollow(number))

    def poll(self) -> None:
        must_move = False
        for message in self._decoder.feed(self._connection.exchange(self.read_bytes)):
            if isinstance(message, m.Changes) and message.query in self._queries:
                self._on_changes(self._queries.pop(message.query), message)
            elif isinstance(message, m.Committed):
                self._on_committed(message)
            elif isinstance(message, m.Failed | m.QueryFailed) and message.kind not in EXPECTED_FAILURES:
                raise Mismatch(f"unexpected error: {message}")
            must_move |= isinstance(message, m.QueryFailed)
        if must_move or self._connection.is_closed:
            self.move()

    def _on_committed(self, message: m.Committed) -> None:
        (command, since), result = self._commands.pop(message.batch), decode_outcome(message.results[0])
        if not result.failure:
            reported = {"succeeded": result.done.steps[0].succeeded} if isinstance(command, TxnCommand) else {}
            if isinstance(message.reads, tuple) and isinstance(command, TxnCommand):
                self.counts["native reads"] += 1
                reported["reads"] = [[*map(state_of, span.keys)] for span in message.reads]
            self._acknowledged(command, since, seq=message.seq, revision=result.revision, **reported)

    def _on_changes(self, subscription: Subscription, changes: m.Changes) -> None:
        if changes.lost:
            subscription.on_gap(changes.next)
        else:
            for entry in changes.entries:
                subscription.on_events(entry.seq, [*map(state_of, entry.keys)], entry.seq < changes.next)
            subscription.next = subscription.next or changes.next
            subscription.on_progress(changes.next - 1)
        self._told[subscription] = changes.told
        self._watch(subscription)
