"""The doctor's check of the members that hold the cluster's feature level."""

from collections.abc import Iterator, Mapping
from typing import Final

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.core.disks.level_rules import is_in_force
from txvbcast.wire.status import NodeStatus

#: What a cluster lacks below each feature level that a hold can withhold.
FEATURES: Final[Mapping[int, tuple[str, ...]]] = {
    17: ("the features of 0.13.0",),
    18: (
        "the guarantee that an instance of an external manager votes on each transaction",
        "new seqs after an automatic recovery",
        "the withdrawal of a removed user's certificates",
        "the long memory for numbered request IDs",
        "the counting of request IDs towards snapshot_every",
        "corruption checks of managers that provide only snapshot()",
        "SQLite's undeclared rowid in dumps",
        "reports of the runs that a rolled-back host has lost",
    ),
}


def of_level_holds(status: NodeStatus) -> Iterator[Finding]:
    """Report each ``hold_level``, with the members that have it and the features that it withholds."""
    level = status["level"]
    for hold in sorted({each["hold_level"] or 0 for each in status["members"]} - {0}):
        names = ", ".join(each["name"] for each in status["members"] if each["hold_level"] == hold)
        setting = f"hold_level: {hold} on {names}"
        withheld = [feature for since, features in FEATURES.items() if since > hold for feature in features]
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
