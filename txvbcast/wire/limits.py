"""The version and the limits of the wire format."""

from typing import Final

#: The version in every frame and datagram. :class:`~txvbcast.wire.messages.Hello` gives the supported range.
VERSION: Final = 1

#: The largest node ID.
NODE_ID_MAX: Final = 65535

#: The maximum size of a frame's body. The largest messages are Entries and Propose, which senders limit to a few MiB. A
#: frame that declares a larger size is rejected without being read.
FRAME_BYTES_MAX: Final = 32 * 1024 * 1024

#: The maximum size of a datagram, including its header. Sealed, it fits a 1500-byte MTU over IPv6.
DATAGRAM_BYTES_MAX: Final = 1400

#: The size up to which optional content is added to a datagram. Sealed, it fits a tunnel's 1280-byte MTU over IPv6.
DATAGRAM_FILL_BYTES: Final = 1200

#: The maximum number of characters of a decoder error to include in a message, because it may quote the peer's data.
DETAIL_CHARS_MAX: Final = 200

#: The maximum length of a request ID, in characters.
REQUEST_ID_CHARS_MAX: Final = 128

#: The maximum number of outstanding queries on one client connection.
QUERIES_MAX: Final = 1024

#: The longest timeout that a client may set on a request.
TIMEOUT_MS_MAX: Final = 600_000
