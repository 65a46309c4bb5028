"""Mutants of the input parsers, which the fuzzer must detect. Only tests install them."""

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
from txvbcast.security import invitations, sealing, signed_sessions, users
from txvbcast.security.access import OPEN
from txvbcast.wire import bodies, codec, datagram
from txvbcast.wire.bodies import Family
from txvbcast.wire.client_messages import ListKeys
from txvbcast.wire.messages import Claim, HeartbeatReply, Message, Probe


@attrs.frozen
class Mutant:
    """A deliberate bug that a fuzz target must detect.

    :ivar target: the name of the fuzz target.
    :ivar install: a function that patches the bug into this process.
    :ivar hidden: whether no input in the shipped corpus triggers the bug, so that the fuzzer must generate one.
    """

    target: str
    install: Callable[[], None]
    hidden: bool = False


def _replace(owner: Any, name: str, other: object) -> None:
    mock.patch.object(owner, name, other).start()


def _replace_decode(after: Callable[[Any], Any]) -> None:
    """Pass every decoded message through ``after``."""
    decode = bodies.decode_message
    _replace(bodies, "decode_message", lambda family, number, body: after(decode(family, number, body)))


# --- frames ------------------------------------------------------------------------------


def _length_unchecked() -> None:
    """Make the decoder accept any length in a frame header."""
    init = codec.FrameDecoder.__init__
    _replace(codec.FrameDecoder, "__init__", lambda decoder, **options: init(decoder, 2**32 - 1, **options))


def _frame_leaks() -> None:
    """Raise an undeclared exception for some Claim messages."""

    def leaky(message: Message) -> Message:
        if isinstance(message, Claim) and message.of_epoch > message.epoch:
            raise KeyError(message.epoch)
        return message

    _replace_decode(leaky)


def _loses_a_bit() -> None:
    """Flip a bit in the nonce of some decoded Probe messages."""

    def lossy(message: Message) -> Message:
        if isinstance(message, Probe) and 65535 < message.nonce < 2**62:
            return msgspec.structs.replace(message, nonce=message.nonce ^ 1)
        return message

    _replace_decode(lossy)


def _text_unescaped() -> None:
    """Log text from a peer without escaping it."""
    _replace(link, "printable", lambda text: text)


# --- strangers ---------------------------------------------------------------------------


def _plaintext_peer_accepted() -> None:
    """Accept a peer that has presented no certificate."""
    _replace(encryption.Encryption, "rejection_reason", lambda encryption, theirs, presented: None)


def _replay_accepted() -> None:
    """Accept replayed sealed datagrams."""
    _replace(sealing._Opener, "_note", lambda opener, number, age: None)


# --- client frames -----------------------------------------------------------------------


def _response_missing() -> None:
    """Send no response for transactions that are rejected on admission."""
    _replace(session.ClientConnection, "_fail", lambda connection, wanted, kind, reason: None)


def _client_frame_leaks() -> None:
    """Raise an undeclared exception for some ListKeys messages."""

    def leaky(message: object) -> object:
        if isinstance(message, ListKeys) and 65535 < message.limit < 2**62:
            raise KeyError(message.query)
        return message

    _replace_decode(leaky)


# --- HTTP/2 frames -----------------------------------------------------------------------


def _headers_leak() -> None:
    """Let the HPACK library's exception escape for an invalid header block."""
    _replace(headers, "HPACKError", KeyError)


def _window_leaks() -> None:
    """Raise an undeclared exception for some window increments."""
    grow = FrameWriter.on_stream_window

    def leaky(writer: FrameWriter, stream: OutStream, more_bytes: int) -> None:
        if 65535 < more_bytes < 2**30:
            raise KeyError(more_bytes)
        grow(writer, stream, more_bytes)

    _replace(FrameWriter, "on_stream_window", leaky)


# --- the first bytes of a connection -------------------------------------------------------


def _plaintext_client_accepted() -> None:
    """Give plaintext clients full access to a TLS-only port."""
    _replace(listener_set, "WITHOUT_TLS", OPEN)


def _hello_leaks() -> None:
    """Raise an undeclared exception for one kind of handshake failure."""
    explain = tls_sniffer.explain

    def leaky(error: BaseException) -> str:
        if "unsupported protocol" in str(error):
            raise KeyError(error)
        return explain(error)

    _replace(tls_sniffer, "explain", leaky)


# --- logins ------------------------------------------------------------------------------


def _proof_unchecked() -> None:
    """Accept a session token without a valid proof."""
    _replace(signed_sessions, "Ed25519PublicKey", mock.Mock())


def _login_leaks() -> None:
    """Raise an undeclared exception for unprintable user names."""
    password_of = users.Users._password_of

    def leaky(found: users.Users, name: str) -> bytes:
        if not name.isprintable():
            raise KeyError(name)
        return password_of(found, name)

    _replace(users.Users, "_password_of", leaky)


# --- joins -------------------------------------------------------------------------------


def _secret_unchecked() -> None:
    """Accept any secret for the first invitation."""
    _replace(invitations.Invitations, "find", lambda found, digest: next(iter(found.by_node.values())))


# --- datagrams ---------------------------------------------------------------------------


class _Equal(bytes):
    """A bytes value that compares equal to everything."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = bytes.__hash__


def _cluster_unchecked() -> None:
    """Accept datagrams from other clusters."""
    mark = datagram._cluster_mark
    _replace(datagram, "_cluster_mark", lambda cluster_id: _Equal(mark(cluster_id)))


def _datagram_leaks() -> None:
    """Raise an undeclared exception for some HeartbeatReply messages."""

    def leaky(message: Message) -> Message:
        if isinstance(message, HeartbeatReply) and message.stored > message.applied + 1000:
            raise KeyError(message.stored)
        return message

    _replace_decode(leaky)


def _trailing_ignored() -> None:
    """Ignore a trailing byte after a message body."""
    decode = bodies.decode_message

    def lax(family: Family[Message], number: int, body: bytes | bytearray) -> Message:
        try:
            return decode(family, number, body)
        except RemoteProtocolError:
            return decode(family, number, body[:-1])

    _replace(bodies, "decode_message", lax)


# --- configuration -----------------------------------------------------------------------


def _keys_unquoted() -> None:
    """Include keys in error messages without escaping line breaks."""
    _replace(schema, "_shown", lambda raw: raw)


def _duration_leaks() -> None:
    """Raise an undeclared exception for a duration below one unit, such as 0.5h."""
    read = units._one_duration

    def leaky(text: str) -> dict[str, str]:
        parts = read(text)
        if any(0 < float(number) < 1 for number in parts.values()):
            raise ZeroDivisionError
        return parts

    _replace(units, "_one_duration", leaky)


MUTANTS: Final = {
    "length unchecked": Mutant("frames", _length_unchecked),
    "text unescaped": Mutant("frames", _text_unescaped),
    "frame leaks": Mutant("frames", _frame_leaks, hidden=True),
    "loses a bit": Mutant("frames", _loses_a_bit, hidden=True),
    "plaintext peer accepted": Mutant("strangers", _plaintext_peer_accepted),
    "replay accepted": Mutant("strangers", _replay_accepted),
    "response missing": Mutant("client_frames", _response_missing),
    "client frame leaks": Mutant("client_frames", _client_frame_leaks, hidden=True),
    "headers leak": Mutant("http2", _headers_leak),
    "window leaks": Mutant("http2", _window_leaks, hidden=True),
    "plaintext client accepted": Mutant("entrances", _plaintext_client_accepted),
    "hello leaks": Mutant("entrances", _hello_leaks, hidden=True),
    "proof unchecked": Mutant("logins", _proof_unchecked),
    "login leaks": Mutant("logins", _login_leaks, hidden=True),
    "secret unchecked": Mutant("joins", _secret_unchecked),
    "cluster unchecked": Mutant("datagrams", _cluster_unchecked),
    "trailing ignored": Mutant("datagrams", _trailing_ignored),
    "datagram leaks": Mutant("datagrams", _datagram_leaks, hidden=True),
    "keys unquoted": Mutant("config", _keys_unquoted),
    "duration leaks": Mutant("config", _duration_leaks, hidden=True),
}
