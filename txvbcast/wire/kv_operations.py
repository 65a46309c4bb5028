"""What the key-value store can do to several keys in one transaction, and what comes of it, as bytes.

A **span** of keys is its first key and the first one behind it; None: there is nothing behind it.  Keys are bytes, in
their order.  The store has a revision, which rises by one with each transaction that changes something.

Results say what was changed, and where in the order of all changes something was read: what was there follows from the
store's history.  So nothing that was read has to be kept for those who ask again.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Union

import msgspec

#: Of compares, of what is done then, and of what is done else.
OPERATIONS_MAX = 128
#: Of choices within choices.
DEPTH_MAX = 130
#: Ids of leases, and numbers to compare with.
NUMBER_MAX = (1 << 63) - 1

Count = Annotated[int, msgspec.Meta(ge=0)]
Signed = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=NUMBER_MAX)]
_Key = Annotated[bytes, msgspec.Meta(min_length=1)]


class _Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Target(StrEnum):
    """What of a key is compared; SEQ: of the entry that wrote it, which other interfaces call its version."""

    SEQ = "seq"
    VERSION = "version"
    CREATED = "created"
    MODIFIED = "modified"
    LEASE = "lease"
    VALUE = "value"


class Relation(StrEnum):
    """How it has to be."""

    EQUAL = "="
    NOT_EQUAL = "!="
    LESS = "<"
    GREATER = ">"


class Compare(_Operation, frozen=True):
    """Holds if it does for every key of a span; without any, numbers are 0 and no value is like another."""

    key: bytes
    end: bytes | None
    target: Target
    relation: Relation
    operand: Signed | bytes

    def check(self) -> None:
        """See that the operand is of the kind that it is compared with.

        :raises ValueError: it is not.
        """
        if isinstance(self.operand, bytes) is not (self.target is Target.VALUE):
            raise ValueError(f"the {self.target.value} of a key is compared with {self.operand!r}")


class PutOp(_Operation, frozen=True, tag="set"):
    """Writes a key.

    :ivar value: None: it stays as it is; lease: the id of one, 0 for none, None: it stays.
    """

    key: _Key
    value: bytes | None
    lease: Signed | None = 0


class RangeOp(_Operation, frozen=True, tag="read"):
    """Looks at a span of keys.

    :ivar revision: as they were then; 0: as they are.
    """

    key: bytes
    end: bytes | None
    revision: Signed = 0


class DeleteRangeOp(_Operation, frozen=True, tag="remove"):
    """Deletes a span of keys."""

    key: bytes
    end: bytes | None


class Txn(_Operation, frozen=True, tag="if"):
    """Does one thing or another, which follow it.

    :ivar then: so many steps are done if all compares hold; otherwise: if not, so many behind those.
    """

    compares: tuple[Compare, ...]
    then: Count
    otherwise: Count = 0


Step = Union[PutOp, RangeOp, DeleteRangeOp, Txn]


class TxnCommand(_Operation, frozen=True, tag="txn"):
    """Steps that are one change.  All compares are made before anything is written."""

    steps: tuple[Step, ...]

    @property
    def changes_nothing(self) -> bool:
        """Whether it only looks."""
        return not any(isinstance(step, (PutOp, DeleteRangeOp)) for step in self.steps)

    def chosen(self, succeeded: bool) -> tuple[Step, ...]:
        """The steps that the first choice leads to, if it has all others."""
        choice, *steps = self.steps
        assert isinstance(choice, Txn)
        return tuple(steps[: choice.then] if succeeded else steps[choice.then :])

    def check(self) -> None:
        """See that each choice has what it speaks of, that none is nested too deeply, and that compares make sense.

        :raises ValueError: it is not so.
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
                    raise ValueError(f"step {place} speaks of {end - place} others, and there are {ends[-1] - place}")
                ends += [end, place + step.then]
                if len(ends) > 2 * DEPTH_MAX:
                    raise ValueError(f"more than {DEPTH_MAX} choices are nested")


class Compact(_Operation, frozen=True, tag="compact"):
    """Forgets what was before ``revision``."""

    revision: Signed


class GrantLease(_Operation, frozen=True, tag="grant"):
    """Begins a lease."""

    lease: Signed
    ttl_s: Annotated[int, msgspec.Meta(ge=1)]


class RevokeLease(_Operation, frozen=True, tag="revoke"):
    """Ends a lease: its keys go with it."""

    lease: Signed


class ExpireLeases(_Operation, frozen=True, tag="expire"):
    """Ends leases that have run out by the clock of a master: only if that one has ordered it, too.

    Another master has given every lease its full time anew.
    """

    epoch: Count
    leases: tuple[Signed, ...]


Command = Union[PutOp, DeleteRangeOp, TxnCommand, Compact, GrantLease, RevokeLease, ExpireLeases]


class CommandFailure(StrEnum):
    """Why a command has changed nothing."""

    NONE = ""
    NO_SUCH_KEY = "no-such-key"
    NO_SUCH_LEASE = "no-such-lease"
    LEASE_EXISTS = "lease-exists"
    COMPACTED = "compacted"
    IN_FUTURE = "in-future"
    MALFORMED = "malformed"


_REASONS = {
    CommandFailure.NO_SUCH_KEY: "there is no such key",
    CommandFailure.NO_SUCH_LEASE: "there is no such lease: it has run out, was revoked, or never was",
    CommandFailure.LEASE_EXISTS: "there is a lease of that id: leave the id out to be given a free one",
}


def why(failure: CommandFailure) -> str:
    """Why a command has changed nothing, for people."""
    return _REASONS.get(failure, f"the store refuses this: {failure.value}")


class OpResponse(msgspec.Struct, frozen=True, array_like=True):
    """What a step has led to.

    :ivar place: how many changes there had ever been before it; revision: that of the store after it.
    :ivar count: how many keys it has changed.
    :ivar succeeded: of a choice: whether all compares held; steps: what came of those that were done then.
    """

    place: Count
    revision: Count
    count: Count = 0
    succeeded: bool = False
    steps: tuple[OpResponse, ...] = ()


class CommandResult(msgspec.Struct, frozen=True, array_like=True):
    """What came of a command.

    :ivar revision: that of the store after it.
    """

    revision: Count
    failure: CommandFailure = CommandFailure.NONE
    done: OpResponse | None = None


def not_yet(what: str) -> str:
    """Why a store does not have it as long as an entry of the log could reach a node that does not understand it."""
    return (
        f"there are no {what} yet, because a node has run an older version so far; "
        "start every node with the version that this one has"
    )


_encoder = msgspec.msgpack.Encoder()
_results = msgspec.msgpack.Decoder(CommandResult)


def encode_command(command: Command) -> bytes:
    """The payload that asks for it."""
    return _encoder.encode(command)


def encode_outcome(result: CommandResult) -> bytes:
    """As bytes, for the client."""
    return _encoder.encode(result)


def decode_outcome(result: bytes) -> CommandResult:
    """What a command has led to.

    :raises ValueError: the bytes are not the result of one.
    """
    try:
        return _results.decode(result)
    except msgspec.MsgspecError as error:
        raise ValueError(f"this is not the result of a command to a key-value store: {error}") from error
