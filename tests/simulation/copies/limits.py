"""The limits of the product that excuse a wrong copy. Each is stated in the manual."""

import enum


class CopyLimit(enum.Enum):
    """A limit, by the name under which a campaign counts it."""

    # docs/reference/database-dumps.md, "Withheld copies"
    NOT_REPORTED = "a source that no standing report blames"
    # docs/development/resource-managers.md, "Removing a manager"
    REMOVED = "a manager that the node lists as removed"
