"""Half-open ranges of keys."""

from typing import Final

import attrs

from txvbcast.wire.key_names import range_of_prefix


@attrs.frozen
class KeyRange:
    """The keys from ``key`` up to, but excluding, ``end``. If ``end`` is None, the range has no upper limit."""

    key: bytes
    end: bytes | None

    def has(self, key: bytes) -> bool:
        """Return whether the range contains ``key``."""
        return self.key <= key and (self.end is None or key < self.end)

    @property
    def is_single(self) -> bool:
        """Whether the range contains exactly one key."""
        return self.end == self.key + b"\0"

    @property
    def is_prefix(self) -> bool:
        """Whether the range is exactly the keys that have ``key`` as a prefix."""
        return self.end == range_of_prefix(self.key)[1]


#: The range of all keys. The empty key is not valid.
EVERYTHING: Final = KeyRange(b"\0", None)


def with_prefix(prefix: bytes) -> KeyRange:
    """Return the range of all keys that begin with ``prefix``."""
    return KeyRange(*range_of_prefix(prefix))
