"""What a client tells its user when an answer is not the one that was hoped for."""

from __future__ import annotations

from typing import Final

import attrs

from txvbcast.errors import Aborted, Forbidden, NoQuorum, OutcomeUnknown, Overloaded, SubmissionError, VbcastError
from txvbcast.wire.client_messages import FailureKind


class BadRequest(SubmissionError, ValueError):
    """What was asked for makes no sense to the node: an unknown resource manager, a payload above its limit."""


class ClientClosed(NoQuorum):
    """The program has closed this client: nothing happened.  Connect anew to go on."""


class Unreachable(VbcastError):
    """No node of the cluster could be reached, or all refused; the text says what each address answered."""


class HistoryCompacted(VbcastError):
    """A watch wants changes that the history of the store does not have any more.

    It is also raised if the watch starts beyond the end of the log. ``asked`` is then greater than ``oldest``.

    :ivar asked: the first entry of the log that was wanted; oldest: the first one from which on all is known.
    """

    def __init__(self, asked: int, oldest: int) -> None:
        if asked > oldest:
            reason = f"seq {asked} is beyond the end of the log; the cluster may have been restored from a backup"
        else:
            reason = f"what the entries {asked} to {oldest - 1} of the log have changed is not known any more"
        super().__init__(f"{reason}: read the keys anew, and watch from there")
        self.asked = asked
        self.oldest = oldest


_CLASSES: Final[dict[FailureKind, type[SubmissionError]]] = {
    FailureKind.ABORTED: Aborted,
    FailureKind.OVERLOADED: Overloaded,
    FailureKind.NO_QUORUM: NoQuorum,
    FailureKind.BAD_REQUEST: BadRequest,
    FailureKind.FORBIDDEN: Forbidden,
}


@attrs.frozen
class CallFailure:
    """Why something was not answered as hoped; becomes an exception when somebody asks for one.

    :ivar closed: the client was closed before anything was sent.
    """

    kind: FailureKind
    reason: str
    who: tuple[int, ...] = ()
    closed: bool = False

    def error(self, request_id: str | None = None) -> SubmissionError:
        """The exception that says so.

        :param request_id: of the transaction, so that its outcome can be asked for.
        """
        if self.kind is FailureKind.OUTCOME_UNKNOWN:
            return OutcomeUnknown(self.reason, self.who, request_id)
        return ClientClosed(self.reason) if self.closed else _CLASSES[self.kind](self.reason, self.who)
