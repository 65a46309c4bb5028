"""The datagram codec: allowed types, cluster check, size limit and checksum."""

import msgspec
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.wire import samples as samples
from tests.wire.samples import CLUSTER_ID, enveloped
from txvbcast.errors import LocalProtocolError, RemoteProtocolError
from txvbcast.wire import messages as m
from txvbcast.wire.datagram import HEADER_BYTES, decode_datagram, encode_datagram
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX

QUICK = examples(150)
REPLY = samples.TYPICAL["HeartbeatReply"]
BODY = msgspec.msgpack.encode(REPLY)
INACTIVE = m.Inactive(
    member=3, incarnation=5, change_id=1, revision=0, kind="", expected_ms=1, epoch=0, stored=0, source=""
)
OVERHEAD = len(encode_datagram(1, CLUSTER_ID, INACTIVE)) + 2  # a str of 256 bytes or more needs two more length bytes


def padded(size: int) -> m.Inactive:
    """Return an announcement whose datagram is ``size`` bytes long."""
    return msgspec.structs.replace(INACTIVE, source="x" * (size - OVERHEAD))


class DatagramTests(unittest.TestCase):
    def assert_rejected(self, data: bytes, *words: str) -> None:
        """Assert that decoding ``data`` fails with ``words``."""
        with self.assertRaises(RemoteProtocolError) as caught:
            decode_datagram(data, CLUSTER_ID)
        for word in words:
            self.assertIn(word, str(caught.exception))

    def unsendable(self, sender: int, message: m.Message, *words: str) -> None:
        """Assert that encoding ``message`` fails with ``words``."""
        with self.assertRaises(LocalProtocolError) as caught:
            encode_datagram(sender, CLUSTER_ID, message)
        for word in words:
            self.assertIn(word, str(caught.exception))

    def test_sender_and_message_round_trip(self) -> None:
        for name in ("Heartbeat", "HeartbeatReply", "Inactive"):
            for sender in (1, 258, 65535):
                data = encode_datagram(sender, CLUSTER_ID, samples.TYPICAL[name])
                self.assertEqual(decode_datagram(data, CLUSTER_ID), (sender, samples.TYPICAL[name]))

    def test_datagram_built_from_documentation_is_decoded(self) -> None:
        self.assertEqual(decode_datagram(enveloped(BODY), CLUSTER_ID), (2, REPLY))

    def test_other_message_types_are_neither_sent_nor_accepted(self) -> None:
        for number, cls in m.OPCODES.items():
            if cls in m.DATAGRAM_TYPES:
                continue
            message = samples.TYPICAL[cls.__name__]
            self.unsendable(1, message, cls.__name__, "may not be sent as a datagram")
            data = enveloped(msgspec.msgpack.encode(message), number=number)
            self.assert_rejected(data, "node 2", f"type {number}", "is not allowed in datagrams")
        self.assert_rejected(enveloped(BODY, number=255), "type 255")

    def test_invalid_sender_id_is_rejected(self) -> None:
        for sender in (0, -1, 65536):
            self.unsendable(sender, REPLY, f"got {sender}")
        self.assert_rejected(enveloped(BODY, sender=0), "invalid sender ID 0")

    def test_wrong_magic_or_version_is_rejected(self) -> None:
        self.assert_rejected(enveloped(BODY, magic=b"VC"), "does not begin with VB")
        for version in (0, 2, 255):
            self.assert_rejected(enveloped(BODY, version=version), f"wire version {version}", "version 1")

    def test_datagram_of_another_cluster_is_rejected(self) -> None:
        self.assert_rejected(enveloped(BODY, cluster_id="other"), "node 2", "another cluster")
        with self.assertRaises(RemoteProtocolError):
            decode_datagram(encode_datagram(2, CLUSTER_ID, REPLY), "other")

    def test_size_limit_is_exact_and_empty_body_is_rejected(self) -> None:
        data = encode_datagram(1, CLUSTER_ID, padded(DATAGRAM_BYTES_MAX))
        self.assertEqual(len(data), DATAGRAM_BYTES_MAX)
        self.assertEqual(decode_datagram(data, CLUSTER_ID), (1, padded(DATAGRAM_BYTES_MAX)))
        self.unsendable(1, padded(DATAGRAM_BYTES_MAX + 1), "Inactive of 1401 bytes", "limit of 1400")
        longer = enveloped(msgspec.msgpack.encode(padded(DATAGRAM_BYTES_MAX + 1)), number=50)
        self.assertEqual(len(longer), DATAGRAM_BYTES_MAX + 1)
        self.assert_rejected(longer, "1401 bytes")
        self.assert_rejected(b"\0" * 65507, "65507 bytes")
        self.assert_rejected(enveloped(b""), f"{HEADER_BYTES} bytes")
        self.assert_rejected(b"", "0 bytes")

    def test_trailing_bytes_are_rejected(self) -> None:
        self.assert_rejected(enveloped(BODY) + b"\0", "CRC-32")
        self.assert_rejected(enveloped(BODY + b"\0"), "not a HeartbeatReply", "trailing")
        self.assert_rejected(enveloped(BODY + BODY), "not a HeartbeatReply", "trailing")

    def test_invalid_body_is_rejected(self) -> None:
        self.assert_rejected(enveloped(BODY, number=60), "not a Heartbeat:")
        self.assert_rejected(enveloped(BODY[:-1]), "not a HeartbeatReply")
        self.assert_rejected(enveloped(b"\xc1"), "not a HeartbeatReply")
        self.assert_rejected(enveloped(b"\x81\xa1z" + b"\x91" * 1300 + b"\xc0"), "not a HeartbeatReply")

    @QUICK
    @given(st.binary(max_size=DATAGRAM_BYTES_MAX + 10))
    def test_any_bytes_raise_protocol_error(self, data: bytes) -> None:
        with self.assertRaises(RemoteProtocolError):
            decode_datagram(data, CLUSTER_ID)

    @QUICK
    @given(st.integers(0, 255), st.binary(max_size=200))
    def test_any_body_raises_protocol_error(self, number: int, body: bytes) -> None:
        with self.assertRaises(RemoteProtocolError):
            decode_datagram(enveloped(body, number=number), CLUSTER_ID)
