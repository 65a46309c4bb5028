"""What programs that serve a resource manager get, and how they give their state: through the log, as transactions."""

from __future__ import annotations

from typing import Final, Union

import msgspec

from txvbcast.wire.messages import Count, Mode, Positive

#: A piece of a state, which has to fit into a transaction of any cluster.
CHUNK_BYTES: Final = 256 << 10
#: A state may have so many bytes: every node keeps it in memory.
STATE_BYTES_MAX: Final = 256 << 20


class ExternalTx(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transaction that a program votes on, or performs.

    :ivar flight, index: name it, as in :class:`txvbcast.interfaces.Tx`.
    :ivar seq: its entry of the log; 0 while it is only voted on.
    """

    flight: str
    index: Count
    mode: Mode
    payload: bytes
    request_id: str | None = None
    seq: Count = 0


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A program would like to give its state; the result is not empty if it may.

    :ivar giver: names this one attempt.
    :ivar keep_bytes: a state is wanted if more than that is kept.
    """

    giver: str
    keep_bytes: Count


class Chunk(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A part of a state; the result is empty if nobody wants it any more.

    :ivar place: from 0 on, without a gap.
    :ivar seq: the state stands for the log up to this entry.
    """

    giver: str
    place: Count
    seq: Positive
    data: bytes
    is_last: bool


StateMessage = Union[Offer, Chunk]

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[StateMessage] = msgspec.msgpack.Decoder(StateMessage)


def state_manager(rm: str) -> str:
    """The name of the resource manager that takes the states of ``rm``."""
    return f"{rm} (state)"


def encode_state_message(message: StateMessage) -> bytes:
    """As the payload of a transaction."""
    return _encoder.encode(message)


def decode_state_message(payload: bytes) -> StateMessage | None:
    """None: it is something else."""
    try:
        return _decoder.decode(payload)
    except msgspec.MsgspecError:
        return None
