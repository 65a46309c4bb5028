"""The policies of absences: what each sort of announcer asks of the cluster."""

from typing import Final

from txvbcast.core.base.absence_policy import Policy

#: An operator, or an application or platform that asks for nothing special.
OPERATOR: Final = Policy()
#: An operation that a management API reports.
COPY: Final = Policy(copying=True)
#: A freeze hook or libvirt hook.
HOOK: Final = Policy(during_copies=True)
#: A copy that can wait for its turn: a vMotion, or a migration at libvirt's hook.
VMOTION: Final = Policy(copying=True, during_copies=True)
#: The node's own stalled disk, or its database that is unavailable or catching up.
STALL: Final = Policy(stalled_disk=True)


def requested_policy(copying: bool, during_copies: bool = False) -> Policy:
    """Translate the arguments of the Python, HTTP and adapter APIs to a policy."""
    return Policy(copying=bool(copying), during_copies=bool(during_copies))
