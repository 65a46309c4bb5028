"""Network faults between nodes: partitions, connection resets, packet loss and slow links.

Clients can reach every node throughout, so a partitioned node receives requests and must detect that it is cut off.
"""

import itertools
import random
import time
from collections.abc import Iterable, Sequence
from typing import ClassVar, Final, Self

import attrs

from tests.blackbox.disturbance import Disturbance
from tests.blackbox.lab import Lab, address, run

_DROP: Final = ("drop",)
_numbers = itertools.count(1)

#: How often a flapping link goes down, and how long it stays down or up each time.
_FLAPS: Final = 4
_FLAP_S: Final = 0.3


@attrs.define(eq=False)
class Filters:
    """A set of inbound packet filters on nodes, each in its own nftables table."""

    _tables: list[tuple[int, str]] = attrs.field(factory=list)

    def block(self, lab: Lab, receiver: int, senders: Iterable[int], *verdicts: tuple[str, ...]) -> None:
        """Apply ``verdicts`` to the packets that ``receiver`` gets from ``senders``."""
        table = f"txp{next(_numbers)}"
        self._tables.append((receiver, table))
        rules = [
            f"add rule inet {table} entrance ip saddr {address(sender)} {' '.join(verdict)}"
            for sender in senders
            for verdict in verdicts
        ]
        chain = f"add chain inet {table} entrance {{ type filter hook input priority 0; }}"
        run(*lab[receiver].inside("nft", "; ".join((f"add table inet {table}", chain, *rules))))

    def remove(self, lab: Lab) -> None:
        """Remove all filters."""
        while self._tables:
            receiver, table = self._tables.pop()
            run(*lab[receiver].inside("nft", "delete", "table", "inet", table))


def _others(lab: Lab, *nodes: int) -> list[int]:
    return [k for k in lab.nodes if k not in nodes]


@attrs.define(eq=False)
class _Filtered(Disturbance):
    """A fault that packet filters inject, by default on one node."""

    needs: ClassVar[tuple[str, ...]] = ("packet filter",)
    nodes: tuple[int, ...]
    _filters: Filters = attrs.field(factory=Filters, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))

    def heal(self, lab: Lab) -> None:
        self._filters.remove(lab)


class Split(_Filtered):
    """Some nodes are partitioned from the rest, in both directions."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(sorted(rng.sample(list(node_ids), rng.randint(1, len(node_ids) - 1)))))

    def begin(self, lab: Lab) -> None:
        rest = _others(lab, *self.nodes)
        for k in self.nodes:
            self._filters.block(lab, k, rest, _DROP)
        for k in rest:
            self._filters.block(lab, k, self.nodes, _DROP)


class Shatter(_Filtered):
    """Every node is partitioned from every other node."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        for k in self.nodes:
            self._filters.block(lab, k, _others(lab, k), _DROP)


class CutMaster(_Filtered):
    """The current master is partitioned from the rest until after another node has become master."""

    alone: ClassVar[bool] = True

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Claim all nodes, because the master is not known yet."""
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        master = lab.wait_master()
        for k in _others(lab, master):
            self._filters.block(lab, k, [master], _DROP)
        self._filters.block(lab, master, _others(lab, master), _DROP)
        lab.wait_other_master(master)


class Deafen(_Filtered):
    """A node can send to its peers but receives nothing from them."""

    def begin(self, lab: Lab) -> None:
        (k,) = self.nodes
        self._filters.block(lab, k, _others(lab, k), _DROP)


class Mute(_Filtered):
    """A node receives from its peers but cannot send to them."""

    def begin(self, lab: Lab) -> None:
        for k in _others(lab, *self.nodes):
            self._filters.block(lab, k, self.nodes, _DROP)


class Bridge(_Filtered):
    """Two nodes are partitioned from each other, but both can reach the rest."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(rng.sample(list(node_ids), 2)))

    def begin(self, lab: Lab) -> None:
        one, other = self.nodes
        self._filters.block(lab, one, [other], _DROP)
        self._filters.block(lab, other, [one], _DROP)


class Reset(_Filtered):
    """A node's peer connections are reset, new ones are refused, and its datagrams are dropped."""

    def begin(self, lab: Lab) -> None:
        (k,) = self.nodes
        reset = ("meta l4proto tcp", "reject with tcp reset")
        for receiver, senders in ((k, _others(lab, k)), *((other, [k]) for other in _others(lab, k))):
            self._filters.block(lab, receiver, senders, reset, _DROP)


@attrs.define(eq=False)
class Lose(_Filtered):
    """A percentage of all packets between nodes is dropped at random."""

    percent: int = 20

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(node_ids), rng.choice((5, 20, 40)))

    def begin(self, lab: Lab) -> None:
        for k in self.nodes:
            self._filters.block(lab, k, _others(lab, k), (f"numgen random mod 100 < {self.percent}", "drop"))


class Flap(_Filtered):
    """A node is partitioned and reconnected several times in quick succession."""

    def begin(self, lab: Lab) -> None:
        """Flap the link, and leave it down until :meth:`heal`."""
        (k,) = self.nodes
        for number in range(_FLAPS):
            if number:
                self._filters.remove(lab)
                time.sleep(_FLAP_S)
            self._filters.block(lab, k, _others(lab, k), _DROP)
            time.sleep(_FLAP_S)


@attrs.define(eq=False)
class SlowLink(Disturbance):
    """A node's outgoing traffic, including that to clients, is rate-limited with a short queue."""

    needs: ClassVar[tuple[str, ...]] = ("slow links",)
    nodes: tuple[int, ...]
    kbit_per_s: int

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), rng.choice((64, 256)))

    def begin(self, lab: Lab) -> None:
        shape = ("tbf", "rate", f"{self.kbit_per_s}kbit", "burst", "4k", "latency", "300ms")
        run(*lab[self.nodes[0]].inside("tc", "qdisc", "add", "dev", "eth0", "root", *shape))

    def heal(self, lab: Lab) -> None:
        run(*lab[self.nodes[0]].inside("tc", "qdisc", "del", "dev", "eth0", "root"))
