"""Encode and decode the key-value store's multi-key commands and their results.

A **key range** is given by its first key and its exclusive end, where None means no upper limit. Keys are bytes, and
sort bytewise. The store's revision increases by one with each transaction that changes something.

A result records what was changed, and the position in the key history at which each read happened. The data that was
read can be recovered from the history, so it need not be stored for duplicate requests.
"""

from enum import StrEnum
from typing import Annotated, Union

import msgspec

#: The maximum number of comparisons, and of operations in each branch, of a Txn that a port or a client builds.
OPERATIONS_MAX = 128
#: The maximum nesting depth of Txn operations.
DEPTH_MAX = 130
#: The maximum value of a lease ID or a numeric operand.
NUMBER_MAX = (1 << 63) - 1

Count = Annotated[int, msgspec.Meta(ge=0)]
Signed = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=NUMBER_MAX)]
_Key = Annotated[bytes, msgspec.Meta(min_length=1)]


class _Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Target(StrEnum):
    """The attribute of a key that a comparison tests.

    SEQ is the seq of the entry that wrote the key, which txvbcast's own APIs call its version. VERSION is etcd's
    version, the number of writes.
    """

    SEQ = "seq"
    VERSION = "version"
    CREATED = "created"
    MODIFIED = "modified"
    LEASE = "lease"
    VALUE = "value"


class Relation(StrEnum):
    """The operator of a comparison."""

    EQUAL = "="
    NOT_EQUAL = "!="
    LESS = "<"
    GREATER = ">"


class Compare(_Operation, frozen=True):
    """A condition that must hold for every key in a range.

    If the range has no keys, numeric targets are 0 and comparisons of the value fail.
    """

    key: bytes
    end: bytes | None
    target: Target
    relation: Relation
    operand: Signed | bytes

    def check(self) -> None:
        """Check that the operand's type matches the target.

        :raises ValueError: the types do not match.
        """
        if isinstance(self.operand, bytes) is not (self.target is Target.VALUE):
            raise ValueError(f"cannot compare the {self.target.value} of a key with {self.operand!r}")


class PutOp(_Operation, frozen=True, tag="set"):
    """Writes a key.

    :ivar value: the new value; None keeps the current value.
    :ivar lease: the ID of the lease to attach; 0 for no lease, or None to keep the current one.
    """

    key: _Key
    value: bytes | None
    lease: Signed | None = 0


class RangeOp(_Operation, frozen=True, tag="read"):
    """Reads a key range.

    :ivar revision: the revision to read at; 0 means the current one.
    """

    key: bytes
    end: bytes | None
    revision: Signed = 0


class DeleteRangeOp(_Operation, frozen=True, tag="remove"):
    """Deletes a key range."""

    key: bytes
    end: bytes | None


class Txn(_Operation, frozen=True, tag="if"):
    """A conditional operation. Its two branches follow it in the flat list of operations.

    :ivar then: the number of following operations that run if all comparisons hold.
    :ivar otherwise: the number of operations after those that run if any comparison fails.
    """

    compares: tuple[Compare, ...]
    then: Count
    otherwise: Count = 0


Step = Union[PutOp, RangeOp, DeleteRangeOp, Txn]


class TxnCommand(_Operation, frozen=True, tag="txn"):
    """A list of operations that is applied atomically. All comparisons are evaluated before any write."""

    steps: tuple[Step, ...]

    @property
    def changes_nothing(self) -> bool:
        """Whether the transaction is read-only."""
        return not any(isinstance(step, (PutOp, DeleteRangeOp)) for step in self.steps)

    def chosen(self, succeeded: bool) -> tuple[Step, ...]:
        """Return the operations of the success or failure branch.

        The first step must be a Txn that contains all the rest.
        """
        choice, *steps = self.steps
        assert isinstance(choice, Txn)
        return tuple(steps[: choice.then] if succeeded else steps[choice.then :])

    def check(self) -> None:
        """Validate the transaction's branch lengths, nesting depth and comparisons.

        :raises ValueError: the transaction is malformed.
        """
        ends = [len(self.steps)]
        for place, step in enumerate(self.steps, start=1):
            while place > ends[-1]:
                ends.pop()
            if isinstance(step, Txn):
                for compare in step.compares:
                    compare.check()
                end = place + step.then + step.otherwise
                if end > ends[-1]:
                    raise ValueError(f"operation {place} needs {end - place} more, but only {ends[-1] - place} follow")
                ends += [end, place + step.then]
                if len(ends) > 2 * DEPTH_MAX:
                    raise ValueError(f"transactions are nested more than {DEPTH_MAX} deep")


class Compact(_Operation, frozen=True, tag="compact"):
    """Discards the key history before ``revision``."""

    revision: Signed


class GrantLease(_Operation, frozen=True, tag="grant"):
    """Creates a lease."""

    lease: Signed
    ttl_s: Annotated[int, msgspec.Meta(ge=1)]


class RevokeLease(_Operation, frozen=True, tag="revoke"):
    """Revokes a lease, and deletes its keys."""

    lease: Signed


class ExpireLeases(_Operation, frozen=True, tag="expire"):
    """Revokes leases that have expired according to the clock of the master of ``epoch``.

    The command takes effect only if that same master appended it to the log, because another may have renewed them.
    Only logs below feature level 9 hold this command. Masters write :class:`UpdateLeases`.
    """

    epoch: Count
    leases: tuple[Signed, ...]


class LeaseCheckpoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The remaining time of a lease, from which a new master continues.

    :ivar left_ms: the time until the lease's TTL has passed since its last renewal; negative if it has passed.
    :ivar held_ms: the time that announced absences have added to that.
    """

    left_ms: Signed
    held_ms: Count


class UpdateLeases(_Operation, frozen=True, tag="leases"):
    """Records the decisions of the master of ``epoch`` about leases.

    The command takes effect only if that same master appended it to the log.

    :ivar updates: the number of these commands that had taken effect when the master decided. The command is ignored if
        there have been more, so a delayed duplicate cannot restore a checkpoint that was cleared.
    :ivar grants: the store's count of grants when the master decided. Leases that were granted later are not expired or
        checkpointed, even if they have a listed ID.
    :ivar expired: the leases to revoke.
    :ivar checkpoints: the checkpoints to set, each with its lease.
    :ivar cleared: the leases whose checkpoints to remove, so that they can be renewed.
    """

    epoch: Count
    updates: Count
    grants: Count
    expired: tuple[Signed, ...] = ()
    checkpoints: tuple[tuple[Signed, LeaseCheckpoint], ...] = ()
    cleared: tuple[Signed, ...] = ()


Command = Union[PutOp, DeleteRangeOp, TxnCommand, Compact, GrantLease, RevokeLease, ExpireLeases, UpdateLeases]


class CommandFailure(StrEnum):
    """The reason why a command failed without changing anything."""

    NONE = ""
    NO_SUCH_KEY = "no-such-key"
    NO_SUCH_LEASE = "no-such-lease"
    LEASE_EXISTS = "lease-exists"
    COMPACTED = "compacted"
    IN_FUTURE = "in-future"
    MALFORMED = "malformed"
    NO_SPACE = "no-space"
    TOO_COSTLY = "too-costly"


#: The reason for NO_SPACE. It is part of a transaction's result, which is replicated state, so it must never change.
NO_SPACE_REASON = (
    "NOSPACE: the key-value store is above its quota, or the NOSPACE alarm is raised; "
    "delete keys, raise kv.quota, or clear the alarm"
)
#: The result of every put and command that is rejected for lack of space. It has the form of a failed single-key put,
#: which all releases can decode, and is constant, so that a port can recognize it without decoding.
NO_SPACE_RESULT = msgspec.msgpack.encode((False, 0, 0, NO_SPACE_REASON))
#: The reason and the result for TOO_COSTLY, to which the same rules apply.
TOO_COSTLY_REASON = (
    "the command compares the same keys too often, or its log entry keeps the same value too often; "
    "send fewer such operations at a time"
)
TOO_COSTLY_RESULT = msgspec.msgpack.encode((False, 0, 0, TOO_COSTLY_REASON))
#: The failures that the ports report as errors even for a raw payload, by their results.
LIMIT_FAILURES = {NO_SPACE_RESULT: CommandFailure.NO_SPACE, TOO_COSTLY_RESULT: CommandFailure.TOO_COSTLY}
_LIMIT_RESULTS = {failure: result for result, failure in LIMIT_FAILURES.items()}


_REASONS = {
    CommandFailure.NO_SPACE: NO_SPACE_REASON,
    CommandFailure.TOO_COSTLY: TOO_COSTLY_REASON,
    CommandFailure.NO_SUCH_KEY: "the key does not exist",
    CommandFailure.NO_SUCH_LEASE: "lease not found: it has expired, was revoked, or never existed",
    CommandFailure.LEASE_EXISTS: "a lease with that ID already exists; omit the ID to get an unused one",
}


def why(failure: CommandFailure) -> str:
    """Return a human-readable description of ``failure``."""
    return _REASONS.get(failure, f"the key-value store rejected the command: {failure.value}")


class OpResponse(msgspec.Struct, frozen=True, array_like=True):
    """The result of one operation.

    :ivar place: the position in the key history before the operation, as a count of key events.
    :ivar revision: the store's revision after the operation.
    :ivar count: the number of keys that the operation changed.
    :ivar succeeded: for a Txn, whether all comparisons held.
    :ivar steps: for a Txn, the results of the branch that ran.
    """

    place: Count
    revision: Count
    count: Count = 0
    succeeded: bool = False
    steps: tuple[OpResponse, ...] = ()


class CommandResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of a command.

    :ivar revision: the store's revision after the command.
    :ivar failure: why the command failed, or NONE.
    :ivar done: the result of the command's operation, if it has one.
    """

    revision: Count
    failure: CommandFailure = CommandFailure.NONE
    done: OpResponse | None = None


_encoder = msgspec.msgpack.Encoder()
_results = msgspec.msgpack.Decoder(CommandResult)


def encode_command(command: Command) -> bytes:
    """Encode ``command`` as a transaction payload."""
    return _encoder.encode(command)


def encode_outcome(result: CommandResult) -> bytes:
    """Encode a command's result for the client."""
    return _LIMIT_RESULTS.get(result.failure) or _encoder.encode(result)


def decode_outcome(result: bytes) -> CommandResult:
    """Decode the result of a command.

    :raises ValueError: the bytes are not the result of a command.
    """
    try:
        return _results.decode(result)
    except msgspec.MsgspecError as error:
        if failure := LIMIT_FAILURES.get(bytes(result)):
            return CommandResult(0, failure)
        raise ValueError(f"not a result of a key-value store command: {error}") from error
