"""Write to syslog from a hook, which must not hang the backup or the migration that waits for it."""

from __future__ import annotations

import syslog
import threading
from typing import Final

WAIT_S: Final = 0.5


def log_warning(line: str) -> None:
    """Write a warning to syslog. Give up after :data:`WAIT_S`, because the call blocks while the log daemon stalls."""
    thread = threading.Thread(target=syslog.syslog, args=(syslog.LOG_WARNING, line), daemon=True)
    thread.start()
    thread.join(WAIT_S)
