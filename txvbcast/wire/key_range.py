"""Which keys somebody means: all from one to before another."""

from __future__ import annotations

from typing import Final

import attrs

from txvbcast.wire.key_names import range_of_prefix


@attrs.frozen
class KeyRange:
    """The keys from ``key`` to before ``end``; None: all that follow."""

    key: bytes
    end: bytes | None

    def has(self, key: bytes) -> bool:
        """Whether it holds that one."""
        return self.key <= key and (self.end is None or key < self.end)

    @property
    def is_single(self) -> bool:
        """Whether it is one key."""
        return self.end == self.key + b"\0"

    @property
    def is_prefix(self) -> bool:
        """Whether it is all keys that begin with ``key``."""
        return self.end == range_of_prefix(self.key)[1]


#: All keys; none is empty.
EVERYTHING: Final = KeyRange(b"\0", None)


def with_prefix(prefix: bytes) -> KeyRange:
    """All keys that begin with ``prefix``."""
    return KeyRange(*range_of_prefix(prefix))
