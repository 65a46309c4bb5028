"""Wrong versions of what reads bytes, by name: the fuzzer has to find each.  Only a test plants them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from unittest import mock

import attrs
import msgspec

from txvbcast.api.http2 import headers
from txvbcast.api.http2.writer import FrameWriter, OutStream
from txvbcast.api.listeners import listener_set, tls_sniffer
from txvbcast.api.native import session
from txvbcast.config import schema, units
from txvbcast.errors import RemoteProtocolError
from txvbcast.net import link
from txvbcast.net import tls as encryption
from txvbcast.security import sealing, sessions, users
from txvbcast.security.access import OPEN
from txvbcast.wire import bodies, codec, datagram
from txvbcast.wire.bodies import Family
from txvbcast.wire.client_messages import ListKeys
from txvbcast.wire.messages import Claim, HeartbeatReply, Message, Probe


@attrs.frozen
class Defect:
    """``target`` has to find what ``plant`` does to this process.

    :ivar hidden: nothing in the shipped corpus shows it: the fuzzer has to make an input that does.
    """

    target: str
    plant: Callable[[], None]
    hidden: bool = False


def _replace(owner: Any, name: str, other: object) -> None:
    mock.patch.object(owner, name, other).start()


def _replace_decode(after: Callable[[Any], Any]) -> None:
    """What comes out of a body goes through ``after`` too."""
    decode = bodies.decode_message
    _replace(bodies, "decode_message", lambda family, number, body: after(decode(family, number, body)))


# --- frames ------------------------------------------------------------------------------


def _length_unchecked() -> None:
    """The decoder waits for whatever length a header claims."""
    init = codec.FrameDecoder.__init__
    _replace(codec.FrameDecoder, "__init__", lambda decoder, **options: init(decoder, 2**32 - 1, **options))


def _frame_leaks() -> None:
    """Behind a good header, one message type lets another exception through."""

    def leaky(message: Message) -> Message:
        if isinstance(message, Claim) and message.of_epoch > message.epoch:
            raise KeyError(message.epoch)
        return message

    _replace_decode(leaky)


def _loses_a_bit() -> None:
    """What is read is not what was said, in one field of one message type."""

    def lossy(message: Message) -> Message:
        if isinstance(message, Probe) and 65535 < message.nonce < 2**62:
            return msgspec.structs.replace(message, nonce=message.nonce ^ 1)
        return message

    _replace_decode(lossy)


def _words_unescaped() -> None:
    """A peer's words reach the log as they are."""
    _replace(link, "_printable", lambda text: text)


# --- strangers ---------------------------------------------------------------------------


def _plain_believed() -> None:
    """Who has shown no certificate is let in."""
    _replace(encryption.Encryption, "objection", lambda encryption, theirs, shown: None)


def _replay_believed() -> None:
    """A sealed datagram counts each time that it comes."""
    _replace(sealing._Opener, "_note", lambda opener, number, age: None)


# --- frames of clients -------------------------------------------------------------------


def _answer_missing() -> None:
    """What is refused at the door is not answered."""
    _replace(session.ClientConnection, "_fail", lambda connection, wanted, kind, reason: None)


def _client_frame_leaks() -> None:
    """Behind a good header, one message type lets another exception through."""

    def leaky(message: object) -> object:
        if isinstance(message, ListKeys) and 65535 < message.limit < 2**62:
            raise KeyError(message.query)
        return message

    _replace_decode(leaky)


# --- frames of programs for etcd ---------------------------------------------------------


def _head_leaks() -> None:
    """Header fields that cannot be decoded let the library's own exception through."""
    _replace(headers, "HPACKError", KeyError)


def _window_leaks() -> None:
    """A window that grows by some numbers lets another exception through."""
    grow = FrameWriter.on_stream_window

    def leaky(outflow: FrameWriter, stream: OutStream, more_bytes: int) -> None:
        if 65535 < more_bytes < 2**30:
            raise KeyError(more_bytes)
        grow(outflow, stream, more_bytes)

    _replace(FrameWriter, "on_stream_window", leaky)


# --- the first bytes of a connection -------------------------------------------------------


def _plain_let_in() -> None:
    """A port that wants TLS takes whoever comes without it for somebody who may do everything."""
    _replace(listener_set, "WITHOUT_TLS", OPEN)


def _hello_leaks() -> None:
    """A handshake that fails for one of the reasons lets another exception through."""
    explain = tls_sniffer.explain

    def leaky(error: BaseException) -> str:
        if "unsupported protocol" in str(error):
            raise KeyError(error)
        return explain(error)

    _replace(tls_sniffer, "explain", leaky)


# --- logins ------------------------------------------------------------------------------


def _proof_unchecked() -> None:
    """A login counts without its proof."""
    _replace(sessions, "_proof", lambda said, password: bytes(32))


def _login_leaks() -> None:
    """A name of some kind lets another exception through."""
    password_of = users.Users._password_of

    def leaky(found: users.Users, name: str) -> bytes:
        if not name.isprintable():
            raise KeyError(name)
        return password_of(found, name)

    _replace(users.Users, "_password_of", leaky)


# --- datagrams ---------------------------------------------------------------------------


class _Equal(bytes):
    """Is like any other bytes."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = bytes.__hash__


def _cluster_unchecked() -> None:
    """Datagrams of other clusters are read."""
    mark = datagram._cluster_mark
    _replace(datagram, "_cluster_mark", lambda cluster_id: _Equal(mark(cluster_id)))


def _datagram_leaks() -> None:
    """Behind a good header, one message type lets another exception through."""

    def leaky(message: Message) -> Message:
        if isinstance(message, HeartbeatReply) and message.stored > message.applied + 1000:
            raise KeyError(message.stored)
        return message

    _replace_decode(leaky)


def _trailing_ignored() -> None:
    """What follows the body is not looked at."""
    decode = bodies.decode_message

    def lax(family: Family[Message], number: int, body: bytes | bytearray) -> Message:
        try:
            return decode(family, number, body)
        except RemoteProtocolError:
            return decode(family, number, body[:-1])

    _replace(bodies, "decode_message", lax)


# --- configuration -----------------------------------------------------------------------


def _keys_unquoted() -> None:
    """A key with a line break in it is told as it is."""
    _replace(schema, "_shown", lambda raw: raw)


def _duration_leaks() -> None:
    """A duration of less than one of its own unit, such as 0.5h, cannot be read."""
    read = units._one_duration

    def leaky(text: str) -> dict[str, str]:
        parts = read(text)
        if any(0 < float(number) < 1 for number in parts.values()):
            raise ZeroDivisionError
        return parts

    _replace(units, "_one_duration", leaky)


DEFECTS: Final = {
    "length unchecked": Defect("frames", _length_unchecked),
    "words unescaped": Defect("frames", _words_unescaped),
    "frame leaks": Defect("frames", _frame_leaks, hidden=True),
    "loses a bit": Defect("frames", _loses_a_bit, hidden=True),
    "plain believed": Defect("strangers", _plain_believed),
    "replay believed": Defect("strangers", _replay_believed),
    "answer missing": Defect("client_frames", _answer_missing),
    "client frame leaks": Defect("client_frames", _client_frame_leaks, hidden=True),
    "head leaks": Defect("http2", _head_leaks),
    "window leaks": Defect("http2", _window_leaks, hidden=True),
    "plain let in": Defect("entrances", _plain_let_in),
    "hello leaks": Defect("entrances", _hello_leaks, hidden=True),
    "proof unchecked": Defect("logins", _proof_unchecked),
    "login leaks": Defect("logins", _login_leaks, hidden=True),
    "cluster unchecked": Defect("datagrams", _cluster_unchecked),
    "trailing ignored": Defect("datagrams", _trailing_ignored),
    "datagram leaks": Defect("datagrams", _datagram_leaks, hidden=True),
    "keys unquoted": Defect("config", _keys_unquoted),
    "duration leaks": Defect("config", _duration_leaks, hidden=True),
}
