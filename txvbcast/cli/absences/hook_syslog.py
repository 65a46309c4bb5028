"""Write to syslog from a hook, which must not hang the backup or the migration that waits for it."""

import syslog
from concurrent import futures
from typing import Final

from txvbcast.runtime.threads import call_in_thread

WAIT_S: Final = 0.5


def log_warning(line: str) -> None:
    """Write a warning to syslog. Give up after :data:`WAIT_S`, because the call blocks while the log daemon stalls."""
    futures.wait([call_in_thread(lambda: syslog.syslog(syslog.LOG_WARNING, line))], WAIT_S)
