"""How the HTTP and etcd ports report each failure of a key-value command. Native clients decode the failure itself."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from txvbcast.api.grpc.calls import Code
from txvbcast.wire.kv_operations import CommandFailure
from txvbcast.wire.problems import ProblemKind


class Report(NamedTuple):
    """The errors that correspond to one failure.

    :ivar problem: the HTTP API's error kind.
    :ivar code: etcd's gRPC status code.
    :ivar message: etcd's error message, without its ``etcdserver:`` prefix.
    """

    problem: ProblemKind
    code: Code
    message: str


_REPORTS: Final[Mapping[CommandFailure, Report]] = {
    CommandFailure.NO_SUCH_KEY: Report("aborted", Code.INVALID_ARGUMENT, "key not found"),
    CommandFailure.NO_SUCH_LEASE: Report("not-found", Code.NOT_FOUND, "requested lease not found"),
    CommandFailure.LEASE_EXISTS: Report("aborted", Code.FAILED_PRECONDITION, "lease already exists"),
    CommandFailure.COMPACTED: Report("aborted", Code.OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    CommandFailure.IN_FUTURE: Report("aborted", Code.OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    CommandFailure.NO_SPACE: Report("no-space", Code.RESOURCE_EXHAUSTED, "mvcc: database space exceeded"),
    CommandFailure.TOO_COSTLY: Report("aborted", Code.INVALID_ARGUMENT, "too many operations in txn request"),
}


def report_of(failure: CommandFailure) -> Report:
    """Return the errors that correspond to a command's failure."""
    return _REPORTS.get(failure) or Report("aborted", Code.INTERNAL, failure.value)
