"""The policies of absences: what each sort of announcer asks of the cluster."""

from typing import Final

import attrs


@attrs.frozen(kw_only=True)
class Policy:
    """The rules for an absence's slot and leases. Use one of this module's constants.

    :ivar copying: whether the guest is only being copied, and keeps running for all but a moment.
    :ivar during_copies: whether responsive members that are only being copied occupy no slot for this change.
    :ivar stalled_disk: whether the node itself reports that its disk has stalled. Such an absence suspends no lease.
    """

    copying: bool
    during_copies: bool
    stalled_disk: bool

    @property
    def has_turn(self) -> bool:
        """Whether the change is a copy that takes turns with others of its sort."""
        return self.copying and self.during_copies


#: An operator, or an application or platform that asks for nothing special.
OPERATOR: Final = Policy(copying=False, during_copies=False, stalled_disk=False)
#: An operation that a management API reports.
COPY: Final = attrs.evolve(OPERATOR, copying=True)
#: A freeze hook or libvirt hook.
HOOK: Final = attrs.evolve(OPERATOR, during_copies=True)
#: A copy that can wait for its turn: a vMotion, or a migration at libvirt's hook.
VMOTION: Final = attrs.evolve(COPY, during_copies=True)
#: The node's own stalled disk, or its database that is unavailable or catching up.
STALL: Final = attrs.evolve(OPERATOR, stalled_disk=True)


def requested_policy(copying: bool, during_copies: bool = False) -> Policy:
    """Translate the arguments of the Python, HTTP and adapter APIs to a policy."""
    return attrs.evolve(OPERATOR, copying=bool(copying), during_copies=bool(during_copies))
