"""Write to syslog from a hook, which must not hang the backup or the migration that waits for it."""

import syslog
from concurrent import futures
from typing import Final

from txvbcast.runtime.threads import call_in_thread

WAIT_S: Final = 0.5

#: Shell functions for the installed scripts, which must report a failure of ``vbcast`` without Python. They use the
#: command's ``$status`` and ``$errors``. The subshell keeps a closed stderr from ending the script with SIGPIPE.
SHELL_FUNCTIONS: Final = """\
show() { [ -z "$1" ] || (printf '%s\\n' "$1" >&2); }
log_failure() {
    line="$1 failed with status $status: ${errors##*
}; repair the installation, and repeat '$2' with the same options"
    timeout 2 logger -t vbcast -p user.err -- "$line"
    show "$line"
}
"""


def log_warning(line: str) -> None:
    """Write a warning to syslog. Give up after :data:`WAIT_S`, because the call blocks while the log daemon stalls."""
    futures.wait([call_in_thread(lambda: syslog.syslog(syslog.LOG_WARNING, line))], WAIT_S)
