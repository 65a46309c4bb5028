"""The weaknesses of a backup that succeeds without ``force``. Its header records them."""

from collections.abc import Iterator
from typing import Final

import msgspec


class BackupCaveats(msgspec.Struct, frozen=True, omit_defaults=True):
    """The resource managers whose data in a backup may be wrong or incomplete.

    :ivar not_compared: those whose database was not compared with another member's before its dump.
    :ivar without_initial_data: the external ones of which no instance has uploaded a snapshot.
    """

    not_compared: tuple[str, ...] = ()
    without_initial_data: tuple[str, ...] = ()

    def warnings(self) -> Iterator[str]:
        """Describe each caveat."""
        if self.not_compared:
            yield (
                f"the database of resource manager {', '.join(self.not_compared)} was not compared with another "
                "member's, so wrong or lost rows would be unnoticed "
                "(see docs/reference/database-dumps.md#comparison-before-a-copy)"
            )
        if self.without_initial_data:
            yield (
                f"any initial data of external resource manager {', '.join(self.without_initial_data)} is missing, "
                "because no instance has uploaded a snapshot, so after a restore, every instance must begin with that "
                "data (see docs/reference/resource-managers.md#first-snapshot)"
            )


NO_CAVEATS: Final = BackupCaveats()
