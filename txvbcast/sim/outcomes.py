"""What the clients of a simulated cluster have asked and heard."""

from __future__ import annotations

import attrs

from txvbcast.errors import Committed
from txvbcast.wire.messages import Mode


@attrs.define(eq=False)
class Outcome:
    """What a client heard of a submission; ``answer`` None while it waits.

    :ivar payload: unique to this attempt; request_id: shared by the attempts at one request.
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
        """committed, or the name of the failure, or waiting."""
        if self.answer is None:
            return "waiting"
        return "committed" if isinstance(self.answer, Committed) else type(self.answer).__name__


@attrs.define(eq=False)
class ClientRead:
    """A client's linearizable read of one register.

    :ivar seq: what its node had applied when it was answered; None while it waits, or if it failed.
    :ivar failed: why it failed, empty if it did not.
    """

    key: bytes
    node_id: int
    began_s: float
    seq: int | None = None
    value: bytes | None = None
    failed: str = ""
    ended_s: float = 0.0
