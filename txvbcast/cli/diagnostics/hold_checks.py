"""The doctor's check of the members that hold the cluster's feature level."""

from collections.abc import Iterator, Mapping
from typing import Final

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.core.base.level_rules import is_in_force, prevents_writes
from txvbcast.wire.messages import LEVEL_MIN
from txvbcast.wire.status import NodeStatus

#: What a cluster lacks below each feature level above ``LEVEL_MIN``.
FEATURES: Final[Mapping[int, tuple[str, ...]]] = {
    19: (
        "the comparison of what SQL managers would write on each node",
        "the initial data of external managers in backups",
    )
}


def of_level_holds(status: NodeStatus) -> Iterator[Finding]:
    """Report each ``hold_level``, with the members that have it and the features that it withholds."""
    level = status["level"]
    for hold in sorted({each["hold_level"] or 0 for each in status["members"]} - {0}):
        names = ", ".join(each["name"] for each in status["members"] if each["hold_level"] == hold)
        setting = f"hold_level: {hold} on {names}"
        withheld = [feature for since, features in FEATURES.items() if since > hold for feature in features]
        if prevents_writes(hold, level):
            withheld = [f"level {LEVEL_MIN}, which upgraded nodes need for writes"]
        if not is_in_force(hold, level):
            yield Finding(OK, "feature level", f"{level}; {setting} is too low to have an effect, and can be removed")
        elif not withheld:
            yield Finding(OK, "feature level", f"{level}; {setting} withholds nothing from this version")
        else:
            advice = (
                f"once you no longer need to roll back, remove hold_level on {names}, and run 'vbcast reload' there; "
                "see docs/operations/upgrading.md#rolling-back"
            )
            yield Finding(WARNING, "feature level", f"{level}; {setting} withholds {'; '.join(withheld)}", advice)
