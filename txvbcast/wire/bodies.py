"""Encode and decode the MessagePack bodies of frames, datagrams and stored entries.

A body is a map from field names to values, and is validated against its class while it is decoded. A missing field, a
wrong type or a number out of range is an error. Unknown fields are skipped, so that later versions can add fields.
"""

from typing import Any, Final

import attrs
import msgspec

from txvbcast.errors import LocalProtocolError, RemoteProtocolError
from txvbcast.wire.client_messages import CLIENT_OPCODES, ClientMessage
from txvbcast.wire.limits import DETAIL_CHARS_MAX
from txvbcast.wire.messages import OPCODES, Entry, Message

_encoder = msgspec.msgpack.Encoder(order="sorted")
_DECODING_ERRORS: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def _decoders_of[M: (Message, ClientMessage)](family: Family[M]) -> dict[int, msgspec.msgpack.Decoder[M]]:
    return {number: msgspec.msgpack.Decoder(cls) for number, cls in family.classes.items()}


@attrs.frozen(eq=False)
class Family[M: (Message, ClientMessage)]:
    """The set of message types for one kind of connection, peer or client. No two sets share a type number.

    :ivar port: a description of the port that receives these messages, with its configuration key.
    :ivar classes: the message class for each type number.
    :ivar decoders: the decoder for each type number.
    """

    port: str
    classes: dict[int, type[M]]
    decoders: dict[int, msgspec.msgpack.Decoder[M]] = attrs.field(
        init=False, default=attrs.Factory(_decoders_of, takes_self=True)
    )


PEERS: Final[Family[Message]] = Family("the peer port (listen.peer)", OPCODES)
CLIENTS: Final[Family[ClientMessage]] = Family("the client port (listen.client)", CLIENT_OPCODES)

_type_numbers: dict[type, int] = {
    **{cls: number for number, cls in OPCODES.items()},
    **{cls: number for number, cls in CLIENT_OPCODES.items()},
}


def check_number(number: int, family: Family[Any]) -> None:
    """Check that a type number belongs to ``family``.

    :raises RemoteProtocolError: the number is unknown, or belongs to another family. The error message names that
        family.
    """
    if number in family.classes:
        return
    for other in (PEERS, CLIENTS):
        if number in other.classes:
            raise RemoteProtocolError(
                f"a frame of type {number} ({other.classes[number].__name__}) belongs to {other.port}, not to "
                f"{family.port}; check the address that was dialled"
            )
    raise RemoteProtocolError(f"received a frame of unknown type {number}")


def type_number(message: Message | ClientMessage) -> int:
    """Return the type number of ``message``.

    :raises LocalProtocolError: the object is not a message.
    """
    number = _type_numbers.get(type(message))
    if number is None:
        raise LocalProtocolError(f"{type(message).__name__} is not a message: it has no type number")
    return number


def encode(value: Message | ClientMessage | Entry) -> bytes:
    """Encode ``value`` deterministically: equal values give identical bytes.

    :raises LocalProtocolError: a field has a value that MessagePack cannot represent.
    """
    try:
        return _encoder.encode(value)
    except (UnicodeEncodeError, OverflowError, TypeError) as error:
        raise LocalProtocolError(f"{type(value).__name__} cannot be encoded: {_clipped(error)}") from error


def decode[T](decoder: msgspec.msgpack.Decoder[T], body: bytes | bytearray, name: str) -> T:
    """Decode ``body``. ``name`` describes the expected value in the error message.

    :raises RemoteProtocolError: the body is not exactly one value of the decoder's class.
    """
    try:
        return decoder.decode(body)
    except _DECODING_ERRORS as error:
        raise _mismatch(name, error) from error


def decode_message[M: (Message, ClientMessage)](family: Family[M], number: int, body: bytes | bytearray) -> M:
    """Decode ``body`` as the message of type ``number``, which must belong to ``family``.

    :raises RemoteProtocolError: the body does not match that type.
    """
    try:
        return family.decoders[number].decode(body)
    except _DECODING_ERRORS as error:
        raise _mismatch(family.classes[number].__name__, error) from error


def _mismatch(name: str, error: Exception) -> RemoteProtocolError:
    return RemoteProtocolError(f"the body is not a {name}: {_clipped(error)}")


def _clipped(error: Exception) -> str:
    text = str(error)
    return text if len(text) <= DETAIL_CHARS_MAX else f"{text[:DETAIL_CHARS_MAX]}..."
