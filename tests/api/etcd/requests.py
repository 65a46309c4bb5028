"""The requests that are sent to both servers.

A request's body is its JSON object, with bytes not yet base64-encoded. Revisions and lease IDs that differ between
servers are placeholders, which each server's :class:`~tests.api.etcd.translation.Translator` fills in.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import attrs

type Document = Mapping[str, Any]


@attrs.frozen
class Ago:
    """A placeholder for the revision this many before the server's newest. A negative count is in the future.

    A revision from before the sequence is clamped to the last one that was compacted when the sequence started.
    """

    revisions: int


@attrs.frozen
class LeaseOf:
    """A placeholder for the lease ID that the server chose in response to request ``number``."""

    number: int


@attrs.frozen
class LeaderOf:
    """A placeholder for the leader key that the server returned in response to request ``number``."""

    number: int


@attrs.frozen
class Call:
    """A unary request.

    :ivar number: the request's position in the sequence as originally generated.
    :ivar path: the gateway path, relative to ``/v3/``.
    """

    number: int
    path: str
    body: Document


@attrs.frozen
class OpenWatch:
    """A step that opens a watch stream and sends the first requests on it."""

    number: int
    bodies: Sequence[Document]

    @property
    def stream(self) -> int:
        """The number by which later requests refer to this stream."""
        return self.number


@attrs.frozen
class SendWatch:
    """A further request on a watch stream that is already open."""

    number: int
    stream: int
    body: Document


@attrs.frozen
class Verbatim:
    """A raw HTTP request that no client library would send.

    :ivar compares_text: whether the response text must match too. Otherwise it comes from a library and may differ.
    """

    number: int
    method: str
    path: str
    text: str
    compares_text: bool


@attrs.frozen
class AwaitExpiry:
    """A step that sends no request, but waits until a key has been deleted by its lease's expiry."""

    number: int
    key: bytes


type Request = Call | OpenWatch | SendWatch | Verbatim | AwaitExpiry
