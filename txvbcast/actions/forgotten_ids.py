"""Recognize the IDs of runs that have left the history, so that a late duplicate does not start such a run again.

Request deduplication cannot do this: it would also use up the ID of a proposal that was rejected as busy.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Final

#: The number of IDs in a snapshot row, and the number of rows: at least a million IDs, in at most 8 MiB. Changing these
#: constants requires a new feature level.
CHUNK_IDS: Final = 512
CHUNKS_KEPT: Final = 2048
_DIGEST_BYTES: Final = 8


class ForgottenIds:
    """The hashes of the latest IDs that were added.

    :ivar chunks: concatenated hashes, by consecutive numbers, oldest first.
    :ivar changed: the numbers of the chunks that have changed or were deleted. The owner clears this set.
    """

    def __init__(self, chunks: Mapping[int, bytes]) -> None:
        self.chunks = dict(sorted(chunks.items()))
        self.changed: set[int] = set()

    def __contains__(self, run_id: str) -> bool:
        digest = _digest(run_id)
        return any(digest in chunk for chunk in self.chunks.values())

    def add(self, run_id: str) -> None:
        """Add an ID, and delete the oldest chunk if there are too many."""
        number = next(reversed(self.chunks), 0)
        if len(self.chunks.get(number, b"")) >= CHUNK_IDS * _DIGEST_BYTES:
            number += 1
        self.chunks[number] = self.chunks.get(number, b"") + _digest(run_id)
        self.changed.add(number)
        if self.chunks.pop(number - CHUNKS_KEPT, None) is not None:
            self.changed.add(number - CHUNKS_KEPT)


def _digest(run_id: str) -> bytes:
    return blake2b(run_id.encode(), digest_size=_DIGEST_BYTES).digest()
