"""Tests of the header decoder's direct use of hpack's dynamic table."""

from hpack import Encoder
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.api.http2.headers import HeaderDecoder


class TableTests(SynchronousTestCase):
    def test_field_without_huffman_coding_is_reused_in_another_request(self) -> None:
        """Before 4.2, hpack kept such a field as a memoryview."""
        encoder, decoder = Encoder(), HeaderDecoder("peer")
        for verb in ("GET", "POST"):
            fields = [(":method", verb), (":scheme", "http"), (":path", "/a"), ("token", "t")]
            self.assertEqual(decoder.read(encoder.encode(fields, huffman=False)).fields, {"token": "t"})
