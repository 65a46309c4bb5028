"""Programs that hold leases, one on each node's machine: none may run out before its holder would expect it.

They are stopped, killed and started with their machines.  What a holder knows is that its lease lasts from the moment
at which it has asked for it, or to keep it, if it was told so.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, repeat
from typing import Final

import attrs
import msgspec
from twisted.python.failure import Failure

from txvbcast.errors import Committed
from txvbcast.kv.lessor import TAKEOVER_KINDS, Lessor
from txvbcast.kv.manager import KeyValueManager
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.violations import Violation
from txvbcast.sim.watch import Watcher
from txvbcast.wire.kv_operations import Command, ExpireLeases, GrantLease, PutOp, decode_outcome, encode_command
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, LeaseTime, Mode, Standing

#: How long leases last; their holders keep them three times as often.
FULL_S: Final = 3
#: No lease stands still for longer.
HOLD_MAX_S: Final = 8.0
#: A lease may have run out for the master before its holder went away: so long it may take to say so.
DECIDED_S: Final = 2.5

_commands = msgspec.msgpack.Decoder(Command)


@attrs.define(eq=False)
class Holder:
    """A program on a node's machine, with its lease.

    :ivar until_s: until when it may rely on it; 0: it has none.
    """

    node: SimNode
    lease: int
    until_s: float = 0.0


class Holders(Watcher):
    """All programs that hold leases, the nodes' clocks of these, and what must hold of them."""

    def __init__(self) -> None:
        self._numbers = iter(range(1, 1 << 31))
        self._holders: dict[int, Holder] = {}
        self._seen = 0
        self.ended = 0

    def on_world(self, world: Cluster) -> None:
        """Its nodes have a key-value store each."""
        super().on_world(world)
        world.further_managers = lambda: (KeyValueManager(),)

    def on_life(self, node: SimNode) -> None:
        """A process begins, and a program beside it."""
        if not node.managers:
            return
        (kv,) = node.managers
        clock = Lessor(node.driver, kv, node.clock, node.send, node.node_id, HOLD_MAX_S)
        node.driver.on_lease_message = clock.received
        clock.start()
        node.clock.callLater(1.0, self._begin, node, clock)

    def _begin(self, node: SimNode, clock: Lessor) -> None:
        """Ask for a lease."""
        holder = Holder(node, next(self._numbers))
        self._holders[holder.lease] = holder
        asked_s = self.world.clock.seconds()

        def granted(answer: Committed | Failure) -> None:
            if isinstance(answer, Failure) or decode_outcome(answer.result).failure:
                node.clock.callLater(1.0, self._begin, node, clock)
                return
            holder.until_s = asked_s + FULL_S
            key = encode_command(PutOp(b"%d" % holder.lease, b"", holder.lease))
            node.driver.submit("kv", key).addErrback(lambda failure: None)
            self._keep(holder, clock)

        grant = encode_command(GrantLease(holder.lease, FULL_S))
        node.driver.submit("kv", grant, Mode.BROADCAST, 1.0).addBoth(granted)

    def _keep(self, holder: Holder, clock: Lessor) -> None:
        asked_s = self.world.clock.seconds()

        def kept(answer: LeaseTime | Failure) -> None:
            if isinstance(answer, Failure) or not answer.full_s:
                holder.node.clock.callLater(0.1, self._begin, holder.node, clock)
                return
            holder.until_s = asked_s + FULL_S
            holder.node.clock.callLater(FULL_S / 3, self._keep, holder, clock)

        clock.keep(holder.lease).addBoth(kept)

    # --- what must hold ---------------------------------------------------------------------------

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Look at each lease that runs out, where that is performed first."""
        if entry.seq <= self._seen:
            return
        self._seen = entry.seq
        for command in _expiries(entry) if not dead else ():
            for lease in command.leases if command.epoch == entry.epoch else ():
                self.ended += 1
                self._check(self._holders[lease], node)

    def _check(self, holder: Holder, node: SimNode) -> None:
        now_s = self.world.clock.seconds()
        if now_s < holder.until_s:
            raise Violation(
                f"a lease of a program beside node {holder.node.node_id} runs out {holder.until_s - now_s:.3f} s early"
            )
        member = node.driver.replica.peers[holder.node.node_id].core
        away_s = node.clock.seconds() - member.since_s
        is_held = member.standing is Standing.INACTIVE and member.kind not in TAKEOVER_KINDS
        if is_held and DECIDED_S < away_s < HOLD_MAX_S:
            raise Violation(f"a lease runs out though its holder is away with node {holder.node.node_id}, as announced")


def _expiries(entry: Entry) -> Iterator[ExpireLeases]:
    """What an entry says of leases that have run out."""
    if entry.flight is None:
        return
    names = chain.from_iterable(repeat(label.rm, label.count) for label in labels_of(entry.flight))
    for rm, payload in zip(names, entry.flight.items, strict=False):
        if rm == "kv":
            command = _commands.decode(payload)
            if isinstance(command, ExpireLeases):
                yield command
