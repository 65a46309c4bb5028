"""Records of the requests and responses of simulated clients."""

import attrs

from txvbcast.errors import Committed, Vetoed
from txvbcast.wire.messages import Mode


@attrs.define(eq=False)
class Outcome:
    """One attempt to submit a transaction, and its result.

    :ivar payload: the payload, which is unique to this attempt.
    :ivar request_id: the ID that all attempts at one request share.
    :ivar answer: the result or error, or None while the client is waiting.
    """

    payload: bytes
    node_id: int
    began_s: float
    mode: Mode = Mode.BROADCAST
    request_id: str | None = None
    answer: Committed | BaseException | None = None
    ended_s: float = 0.0

    @property
    def kind(self) -> str:
        """The outcome as a word: ``committed``, ``waiting``, or the error's class name. A veto is ``Aborted``."""
        if self.answer is None:
            return "waiting"
        if isinstance(self.answer, Vetoed):
            return "Aborted"
        return "committed" if isinstance(self.answer, Committed) else type(self.answer).__name__


@attrs.define(eq=False)
class ClientRead:
    """A client's linearizable read of one register.

    :ivar seq: the node's applied seq when it served the read. None if the read is pending or failed.
    :ivar failed: the error message, or an empty string if the read has not failed.
    """

    key: bytes
    node_id: int
    began_s: float
    seq: int | None = None
    value: bytes | None = None
    failed: str = ""
    ended_s: float = 0.0
