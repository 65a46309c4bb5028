"""The record of a VM change, which every stage of an absence passes on whole, from the request to the announcement.

The master's log entry and the membership table have its :attr:`Notice.traits`. To add a trait:

1. Give ``AbsenceTraits`` a field with the default ``UNSET``, and include it in ``__bool__`` and ``combine``.
2. Derive it in :attr:`Notice.traits`. Proxies, adopting members and the master then pass it on.
3. Omit it in ``recorded_traits`` below a new ``LEVEL``. An older node would skip it, and hash the entry differently.

If a request sets the trait, commands must send that field only on demand, because older nodes reject unknown fields.
"""

from collections.abc import Mapping

import attrs
from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.membership_table import VM_SNAPSHOT
from txvbcast.wire.absence_sources import Origin, parse_source
from txvbcast.wire.messages import NO_TRAITS, AbsenceTraits, Inactive, StandingEntry


@attrs.frozen
class Notice:
    """A report of a VM change that is imminent or in progress.

    :ivar facts: input for the estimator; see :data:`txvbcast.interfaces.FACTS`.
    :ivar source: the adapter, operator or application that reported the change.
    :ivar holdable: whether the change can be deferred.
    :ivar hold_s: the longest deferral. A negative value or NaN counts as 0.
    :ivar member: the affected member, or None for this node.
    :ivar expected_s: the duration that an operator or another node gave, or None to use the estimator.
    :ivar refusable: whether the change ends, instead of proceeding, if its turn has not come by the deadline.
    :ivar owner: the user who has requested the change, or an empty string if no user has.
    :ivar policy: the rules for the change's slot and leases.
    :ivar adapter: the plugin of the adapter that has reported the change, if one has.
    :ivar fault: the fault that the node reports of itself, or :data:`~txvbcast.events.CATCH_UP`; otherwise empty.
    :ivar proxy_traits: the traits with which another node has announced the change for this one, or None.
    :ivar series: a name that the adopted steps of one job share, or an empty string.
    """

    kind: str
    facts: Mapping[str, object] = attrs.field(hash=False)
    source: str
    holdable: bool
    hold_s: float | None = None
    member: int | None = None
    expected_s: float | None = None
    refusable: bool = False
    owner: str = ""
    policy: Policy = attrs.field(kw_only=True)
    adapter: str | None = attrs.field(default=None, kw_only=True)
    fault: str = attrs.field(default="", kw_only=True)
    proxy_traits: AbsenceTraits | None = attrs.field(default=None, kw_only=True)
    series: str = attrs.field(default="", kw_only=True)

    @classmethod
    def from_proxy(cls, announcement: Inactive | StandingEntry) -> Notice:
        """Return the notice with which a member adopts an absence that another node has announced for it."""
        owner = announcement.owner if isinstance(announcement, Inactive) else UNSET
        first = announcement.continues if isinstance(announcement, Inactive) else UNSET
        return cls(
            announcement.kind,
            {},
            announcement.source,
            holdable=False,
            expected_s=max(announcement.expected_ms, 1) / 1000,
            owner=parse_source(announcement.source).owner if owner is UNSET else owner,
            policy=Policy(),
            proxy_traits=replace(announcement.traits or NO_TRAITS, keeps_votes=False),
            series=f"{announcement.incarnation}.{first or announcement.change_id}",
        )

    @property
    def adopted(self) -> bool:
        """Whether another node has announced the change for this one."""
        return self.proxy_traits is not None

    @property
    def origin(self) -> Origin:
        """The fields that ``source`` encodes."""
        return parse_source(self.source)

    @property
    def traits(self) -> AbsenceTraits:
        """The traits of an absence that consists only of this change."""
        policy, traits = self.policy, self.proxy_traits
        if traits is None:
            has_turn = policy.copying and (policy.during_copies or self.holdable)
            traits = AbsenceTraits(copying=policy.copying, has_turn=has_turn)
        return replace(traits, snapshot=self.kind == VM_SNAPSHOT or traits.snapshot or UNSET)
