"""The kinds of database error, which decide whether a transaction fails or its node has an outage."""

from enum import Enum


class Kind(Enum):
    """The meaning of a driver's error. The values of the first two are part of results, so they must never change."""

    #: Every node gets these two from the same rows and payload.
    DATA = "invalid data"
    CONSTRAINT = "constraint violated"
    #: Another application holds a lock.
    LOCK = "lock"
    #: The server is down, read-only, full or otherwise unusable.
    SERVER = "server"
    #: A vote has used a clock, a sequence or random numbers. No driver reports this, and no commit has it.
    VOLATILE = "the transaction would differ between nodes"
    #: Anything else, such as an unknown column. The cause may be the application's code, or this node's schema.
    STATEMENT = "statement"


class Fault(Exception):
    """An error of the database, independent of its driver."""

    def __init__(self, kind: Kind, message: str) -> None:
        super().__init__(message)
        self.kind = kind

    @property
    def is_deterministic(self) -> bool:
        """Whether every node gets this error from the same rows and payload."""
        return self.kind in (Kind.DATA, Kind.CONSTRAINT)
