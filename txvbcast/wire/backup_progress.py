"""The lines of JSON that precede the backup in the response to ``GET /v1/backup?progress=true``."""

import msgspec


class BackupProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """One report of a node that is dumping its databases for a backup.

    :ivar ready: whether the backup follows this line.
    :ivar warning: what that backup may lack.
    :ivar error: why no backup follows.
    :ivar comparing: whether the members are comparing their databases, which precedes the dump.
    """

    dumped_bytes: int
    ready: bool = False
    warning: str = ""
    error: str = ""
    comparing: bool = False
