"""What is sent to both servers.

The body of a request is its JSON document, with bytes as bytes.  A revision or a lease that only a server knows is a
placeholder there, which each server's :class:`~tests.api.etcd.translation.Translator` fills in.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import attrs

Document: TypeAlias = Mapping[str, Any]


@attrs.frozen
class Ago:
    """A revision: so many before the newest that the server has told, negative for one in the future.

    What would lie before the sequence is the last revision that is compacted when it begins.
    """

    revisions: int


@attrs.frozen
class LeaseOf:
    """The id that the server chose for the lease of this request."""

    number: int


@attrs.frozen
class LeaderOf:
    """What the server called the leader in its answer to this request."""

    number: int


@attrs.frozen
class Call:
    """A request with one answer.

    :ivar number: its place in the sequence as it was generated.
    :ivar path: under ``/v3/``.
    """

    number: int
    path: str
    body: Document


@attrs.frozen
class OpenWatch:
    """A new stream of watches, and the first requests on it."""

    number: int
    bodies: Sequence[Document]

    @property
    def stream(self) -> int:
        """The number by which later requests name it."""
        return self.number


@attrs.frozen
class SendWatch:
    """One more request on the stream that another has opened."""

    number: int
    stream: int
    body: Document


@attrs.frozen
class Verbatim:
    """Text over HTTP that no client's library would send.

    :ivar has_words: the words of the answer must agree, too; else it tells how some library words it.
    """

    number: int
    method: str
    path: str
    text: str
    has_words: bool


@attrs.frozen
class AwaitExpiry:
    """No request: wait until this key is gone with its lease."""

    number: int
    key: bytes


Request: TypeAlias = Call | OpenWatch | SendWatch | Verbatim | AwaitExpiry
