"""The limits of the product that excuse a wrong copy. Each is stated in the manual."""

from __future__ import annotations

import enum


class CopyLimit(enum.Enum):
    """A limit, by the name under which a campaign counts it."""

    # docs/operations/databases.md, "Differing databases"
    NOT_REPORTED = "a source that no check has reported"
    CATCH_UP = "a catch-up from a differing node"
    # docs/reference/recovery.md, "Reports of differing databases"
    FORGOTTEN = "a report that all nodes have forgotten"
    NO_MASTER_YET = "a restarted node that has had no master"
    # docs/reference/database-dumps.md, "When a database is dumped"
    NO_HEALTHY_MEMBER = "no healthy third member"
    ALL_REPORTED = "all databases reported, with three contents"
    VOTER_OR_CANDIDATE = "a new disk that is a voter or candidate"
    # docs/development/database-managers.md, "Initial rows"
    SOURCE_OMITS = "a source that omits the manager"
    # docs/operations/databases.md, "Backup"
    OMITTED_EVERYWHERE = "a manager that no linked member runs"
