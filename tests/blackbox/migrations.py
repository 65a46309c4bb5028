"""Faults that hypervisors and their networks cause on one node. The other nodes must commit while each persists."""

import random
import time
from collections.abc import Sequence
from typing import ClassVar, Final, Self

import attrs

from tests.blackbox.clients import LARGE_BYTES
from tests.blackbox.disturbance import Disturbance
from tests.blackbox.lab import CLIENTS, Lab, address, run
from tests.blackbox.partitions import Filters

#: The largest packet that passes a path with an MTU black hole.
PACKET_BYTES_MAX: Final = 1280


@attrs.define(eq=False)
class _HostFault(Disturbance):
    """A fault on the master or on a follower of a healthy cluster.

    :cvar variants: the values of ``variant``.
    """

    needs: ClassVar[tuple[str, ...]] = ("packet filter",)
    alone: ClassVar[bool] = True
    needs_health: ClassVar[bool] = True
    variants: ClassVar[tuple[str, ...]] = ("both ways", "incoming", "outgoing")
    nodes: tuple[int, ...] = attrs.field(repr=False)
    on_master: bool
    variant: str
    _victim: int = attrs.field(default=0, init=False, repr=False)
    _filters: Filters = attrs.field(factory=Filters, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Claim all nodes, in random order, because the master is not known yet."""
        return cls(tuple(rng.sample(list(node_ids), len(node_ids))), rng.random() < 0.75, rng.choice(cls.variants))

    def begin(self, lab: Lab) -> None:
        master = lab.wait_master()
        self._victim = next(k for k in self.nodes if (k == master) is self.on_master)
        self._inject(lab)

    def _inject(self, lab: Lab) -> None:
        raise NotImplementedError

    def _others(self) -> list[int]:
        return [k for k in self.nodes if k != self._victim]

    def _filter(self, lab: Lab, *rules: str) -> None:
        """Apply nftables rules to the packets between the victim and its peers, in the direction of the variant."""
        verdicts = [(rule,) for rule in rules]
        if self.variant != "outgoing":
            self._filters.block(lab, self._victim, self._others(), *verdicts)
        if self.variant != "incoming":
            for k in self._others():
                self._filters.block(lab, k, [self._victim], *verdicts)

    def must_commit(self) -> Sequence[int]:
        return self._others()

    def heal(self, lab: Lab) -> None:
        self._filters.remove(lab)


class PauseMachine(_HostFault):
    """A node is frozen, and the packets of its peers and clients are lost. Its monotonic clocks may stop."""

    variants = ("running clock", "stopped clock")

    def _inject(self, lab: Lab) -> None:
        lab[self._victim].freeze()
        self._frozen_s = time.monotonic()
        self._filter(lab, "drop")
        self._filters.block(lab, self._victim, [CLIENTS], ("drop",))

    def heal(self, lab: Lab) -> None:
        super().heal(lab)
        if self.variant == "stopped clock":
            lab[self._victim].hide_time(time.monotonic() - self._frozen_s)
        lab[self._victim].thaw()


class DropConnections(_HostFault):
    """A firewall silently drops a node's established peer connections. Datagrams and new connections pass."""

    def _inject(self, lab: Lab) -> None:
        peers, rules = set(map(address, self._others())), []
        for line in run(*lab[self._victim].inside("ss", "-Htn", "state", "established")).splitlines():
            (_, own), (host, other) = (end.split(":") for end in line.split()[2:4])
            if host in peers:
                rules += [f"tcp sport {own} tcp dport {other} drop", f"tcp sport {other} tcp dport {own} drop"]
        self._filter(lab, *rules)

    def must_commit(self) -> Sequence[int]:
        """Return all nodes, because the victim can reconnect."""
        return self.nodes


class RefuseTcp(_HostFault):
    """A node's peer connections are reset and new ones are refused, but its datagrams pass."""

    def _inject(self, lab: Lab) -> None:
        self._filter(lab, "tcp flags & rst == 0 reject with tcp reset")


class DropLarge(_HostFault):
    """Large packets between a node and its peers are dropped without an ICMP error.

    Most values stay small, because small packets that arrive after a lost one can hide a stall.
    """

    value_bytes = LARGE_BYTES

    def _inject(self, lab: Lab) -> None:
        self._set_offload(lab, 1)
        self._filter(lab, f"meta length > {PACKET_BYTES_MAX} drop")

    def _set_offload(self, lab: Lab, segments: int) -> None:
        """Set how many TCP segments a virtual device may pass as one packet, whose whole length the filter sees."""
        for k in self.nodes:
            run(*lab[k].inside("ip", "link", "set", "eth0", "gso_max_segs", str(segments)))

    def must_commit(self) -> Sequence[int]:
        """Return all nodes, because their packets fit the path."""
        return self.nodes

    def heal(self, lab: Lab) -> None:
        super().heal(lab)
        self._set_offload(lab, 65535)
