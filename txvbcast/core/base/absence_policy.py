"""The policy of an absence. The hooks import this module, so it must stay quick to import."""

import attrs


@attrs.frozen(kw_only=True)
class Policy:
    """The rules for an absence's slot and leases. :mod:`txvbcast.node.absence.policy` has that of each announcer.

    :ivar copying: whether the guest is only being copied, and keeps running for all but a moment.
    :ivar during_copies: whether responsive members that are only being copied occupy no slot for this change.
    :ivar stalled_disk: whether the node itself reports that its disk has stalled. Such an absence suspends no lease.
    """

    copying: bool = False
    during_copies: bool = False
    stalled_disk: bool = False
