"""The exit statuses of a node's process, other than 0."""

from typing import Final

#: The node has failed, and a restart may help.
FAILED: Final = 1
#: The node was removed from its cluster, so a supervisor should not restart it. This is ``EX_CONFIG`` of sysexits.h.
REMOVED: Final = 78
