"""Send the outcomes of a native client's transactions to that client."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Final, Protocol, override

import msgspec
from twisted.internet.defer import Deferred

from txvbcast.api.native.commit_reads import CommitReads, Reads
from txvbcast.api.native.queries import kind_of
from txvbcast.errors import Aborted, SubmissionError, Vetoed
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches.cursor import ENTRY
from txvbcast.kv.watches.turns import WriterDebts
from txvbcast.runtime.text import abridged
from txvbcast.wire.client_messages import Committed, Failed, FailureKind, ToClient
from txvbcast.wire.kv_operations import LIMIT_FAILURES, CommandFailure, why
from txvbcast.wire.problems import FailureCode
from txvbcast.wire.sql_results import is_failure

#: Approximate limit on the size of the results in one message.  The rest follow in further messages.
RESULTS_BYTES_MAX: Final = 4 * 1024 * 1024

#: The maximum size of one transaction's result. For a larger result, the client receives an error instead.
RESULT_BYTES_MAX: Final = 16 * 1024 * 1024


class SinkConnection(Protocol):
    """The part of :class:`txvbcast.api.native.session.ClientConnection` that a sink uses."""

    commit_reads: CommitReads

    @property
    def applied(self) -> int | msgspec.UnsetType:
        """A recent committed seq for the client's ``since``, if the client wants one."""

    def send(self, message: ToClient) -> None:
        """Send a message, unless the session is closed."""

    def answered(self, batch: SubmitSink, count: int) -> None:
        """Record that ``count`` transactions of ``batch`` have a result."""


class SubmitSink:
    """Sends transaction outcomes to the client, for one ``Submit`` message or a slice of it.

    :param begin: the offset of the first transaction in that message.
    :param debts: those of the key-value store that the transactions address, if any.
    :param is_sql: whether they address an SQL manager.
    :ivar left: the number of transactions that have no result yet.
    :ivar ticket: the ID that the driver assigned to the submission, or 0 until it is assigned.
    """

    __slots__ = ("_begin", "_connection", "_debts", "_is_sql", "_number", "left", "ticket")

    def __init__(
        self,
        connection: SinkConnection,
        number: int,
        count: int,
        begin: int,
        debts: WriterDebts | None = None,
        is_sql: bool = False,
    ) -> None:
        self._is_sql = is_sql
        self._debts = debts
        self._connection = connection
        self._number = number
        self._begin = begin
        self.left = count
        self.ticket = 0

    def committed(self, offset: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """Send the results of consecutive committed transactions to the client.

        :param offset: the position of the first transaction in the submission.
        :param seq: the log entry that contains the transactions.
        :param index: the position of the first transaction in that entry.
        """
        if self._debts is not None and self._debts.unclaimed and (paid := self._debts.claim(ENTRY, seq)):
            paid.addCallback(lambda _: self.committed(offset, seq, index, results))
            return
        if not LIMIT_FAILURES.keys().isdisjoint(results):
            self._committed_above_limits(offset, seq, index, results)
            return
        if len(results) > 1 and sum(map(len, results)) > RESULTS_BYTES_MAX:
            half = len(results) // 2
            self.committed(offset, seq, index, results[:half])
            self.committed(offset + half, seq, index + half, results[half:])
            return
        if len(results[0]) > RESULT_BYTES_MAX:
            reason = (
                f"the transaction was committed at seq {seq}, index {index}, but its result is {len(results[0])} "
                f"bytes, and at most {RESULT_BYTES_MAX} can be sent"
            )
            self._connection.send(Failed(self._number, (self._begin + offset,), FailureKind.OUTCOME_UNKNOWN, reason))
            self._answered(1)
        else:
            self._send_results(offset, seq, index, results)

    def _send_results(self, offset: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        for failed, group in groupby(results, is_failure) if self._is_sql else ((False, results),):
            some = tuple(group)
            mark = failed or msgspec.UNSET
            self._connection.send(Committed(self._number, self._begin + offset, seq, index, some, mark))
            offset, index = offset + len(some), index + len(some)
        self._answered(len(results))

    def _committed_above_limits(self, offset: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """Report the writes that exceeded a store's limits as failed, because callers rarely check a put's result."""
        for failure, group in groupby(results, LIMIT_FAILURES.get):
            some = tuple(group)
            if failure:
                code = FailureCode.NO_SPACE if failure is CommandFailure.NO_SPACE else ""
                self.failed(range(offset, offset + len(some)), Aborted(why(failure)).with_code(code))
            else:
                self.committed(offset, seq, index, some)
            offset, index = offset + len(some), index + len(some)

    def failed(self, offsets: Sequence[int], error: SubmissionError) -> None:
        """Report that the transactions at these offsets failed, or that their outcome is unknown."""
        found = tuple([self._begin + offset for offset in offsets])
        code = error.code or msgspec.UNSET
        applied = self._connection.applied if code == FailureCode.SESSION_FORGOTTEN else msgspec.UNSET
        veto = isinstance(error, Vetoed) or msgspec.UNSET
        reason = abridged(error.reason)
        self._connection.send(Failed(self._number, found, kind_of(error), reason, error.who, code, applied, veto))
        self._answered(len(offsets))

    def _answered(self, count: int) -> None:
        self.left -= count
        self._connection.answered(self, count)


class ReadingSink(SubmitSink):
    """A sink for key-value transactions, some of which are reported together with their reads.

    :param readers: the payloads of those transactions, by their offset in the submission.
    :param has_lost_permission: returns whether the caller has lost a permission since it submitted them.
    """

    __slots__ = ("_has_lost_permission", "_readers", "_store")

    def __init__(
        self,
        connection: SinkConnection,
        number: int,
        count: int,
        begin: int,
        store: KeyValueService,
        readers: Mapping[int, bytes],
        has_lost_permission: Callable[[], bool],
    ) -> None:
        super().__init__(connection, number, count, begin, store.debts)
        self._store = store
        self._readers = readers
        self._has_lost_permission = has_lost_permission

    @override
    def _send_results(self, offset: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        for has_reads, group in groupby(range(len(results)), lambda at: offset + at in self._readers):
            some = tuple(group)
            if not has_reads:
                super()._send_results(offset + some[0], seq, index + some[0], results[some[0] : some[-1] + 1])
                continue
            for at in some:
                message = Committed(self._number, self._begin + offset + at, seq, index + at, (results[at],))
                payload, send = self._readers[offset + at], partial(self._send_with_reads, message)
                Deferred.fromCoroutine(self._connection.commit_reads.respond(self._store, payload, results[at], send))

    def _send_with_reads(self, message: Committed, reads: Reads | None) -> None:
        if reads is not None and not self._has_lost_permission():
            message = msgspec.structs.replace(message, reads=reads)
        self._connection.send(message)
        self._answered(1)
