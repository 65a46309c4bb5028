"""The base classes by which a built-in adapter declares the policy and the lifetime of its absences."""

from abc import ABC, abstractmethod
from typing import ClassVar, Final

from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.extension import POLL_INTERVAL_S, Extension
from txvbcast.node.absence.policy import OPERATOR

#: The length of each extension of a guess, and the age after which a VM change gets no more.
STEP_S, LIMIT_S = 30.0, 1800.0
#: The kinds whose guess is extended for another member. One that stays frozen or off must become overdue.
PROXY_KINDS: Final = ("migrate_out", "migrate_in", "snapshot")
#: The kind with which a watcher's adapter reports a revert to a VM snapshot. Nodes know it as a ``suspend``.
REVERT: Final = "revert"


class PlatformAdapter:
    """A built-in adapter. Its sink gives ``policy`` to every VM change that it reports."""

    policy: ClassVar[Policy] = OPERATOR

    def extension(self, source_id: str, notice: Notice, is_connected: bool) -> Extension | None:
        """Return how to extend a VM change in progress, or None to leave its estimate as it is."""
        return None


class GuessingAdapter(PlatformAdapter):
    """An adapter that sees the end of a VM change, but often has to guess its duration."""

    def extension(self, source_id: str, notice: Notice, is_connected: bool) -> Extension | None:
        """Extend a guess at its end, but no duration that the platform has given."""
        is_excluded = "expected_s" in notice.facts or (notice.member is not None and notice.kind not in PROXY_KINDS)
        return Extension(STEP_S, 2 * POLL_INTERVAL_S, LIMIT_S) if is_connected and not is_excluded else None


class RelayingAdapter(ABC):
    """An adapter that passes on the reports of a user's program, which chooses the policy and asks for extensions."""

    @abstractmethod
    def is_reported(self, source_id: str) -> bool:
        """Return whether the running program knows of a VM change, and so will report its end."""
