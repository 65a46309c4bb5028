"""What the recovery commands say about resource managers that keep their own databases."""

from typing import Final

from txvbcast.config import Config
from txvbcast.config.shared import REMOVED

_ADVICE: Final = "If a resource manager keeps its own database, empty it {when}; the node rebuilds it."

AFTER_RESET: Final = _ADVICE.format(when="before this host runs another node")
AFTER_RESTORE: Final = _ADVICE.format(when="on every host before the node starts")
AFTER_JOIN: Final = "The cluster was recovered. " + _ADVICE.format(when="before this node starts")
AFTER_FORCED_QUORUM: Final = _ADVICE.format(when="on every other host before that joins")


def may_have_databases(config: Config) -> bool:
    """Return whether a node is configured with a resource manager that may keep its own database."""
    return not config.protocol.witness and any(each.plugin not in ("kv", REMOVED) for each in config.resource_managers)
