"""Generate a random sequence of faults from a seed."""

import random
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from tests.blackbox import machine
from tests.blackbox.absences import (
    CrossedAbsences,
    Evacuation,
    LongAbsence,
    PlatformEvacuation,
    QueuedAbsences,
    SimultaneousAbsences,
    WrappedJobs,
)
from tests.blackbox.clocks import StepClock
from tests.blackbox.data_loss import CorruptDisk, Diverge, LoseDisk, RevertDisk, RollBackDisk
from tests.blackbox.disks import FailDisk, FillDisk, KillAtSync, SlowDisk
from tests.blackbox.disturbance import Disturbance
from tests.blackbox.failover import FailMaster, FreezeLockWaiter
from tests.blackbox.maintenance import AddStore, Join
from tests.blackbox.migrations import DropConnections, DropLarge, PauseMachine, RefuseTcp
from tests.blackbox.partitions import Bridge, CutMaster, Deafen, Flap, Lose, Mute, Reset, Shatter, SlowLink, Split
from tests.blackbox.processes import Depose, Freeze, FreezeAnnounced, Kill, MoveMaster, Starve, Stop
from tests.blackbox.slow_machines import SlowMachines, StarveMaster

KINDS: Final[tuple[type[Disturbance], ...]] = (
    Kill, Stop, Freeze, Depose, FreezeAnnounced, Starve, MoveMaster,
    Split, Shatter, CutMaster, Deafen, Mute, Bridge, Reset, Lose, Flap, SlowLink,
    StepClock, SlowDisk, KillAtSync, FailDisk, FillDisk,
    PauseMachine, DropConnections, RefuseTcp, DropLarge,
)  # fmt: skip

#: The faults that only a session of the whole product injects.
SOLE_KINDS: Final[tuple[type[Disturbance], ...]] = (
    QueuedAbsences, SimultaneousAbsences, CrossedAbsences, Evacuation, PlatformEvacuation, FailMaster, FreezeLockWaiter,
    CorruptDisk, LoseDisk, RollBackDisk, RevertDisk, Diverge, Join, AddStore, SlowMachines, WrappedJobs, LongAbsence,
    StarveMaster,
)  # fmt: skip

#: The range of fault durations: from too short to be noticed, to several heartbeat timeouts.
_SHORTEST_S: Final = 0.3
_LONGEST_S: Final = 2.5
#: The fractions of episodes that have two faults, and that are not followed by a recovery period.
_DOUBLED: Final = 0.35
_RESTLESS: Final = 0.4
#: The number of attempts to choose a second fault that is compatible with the first.
_TRIES: Final = 10


@attrs.frozen
class Episode:
    """One fault, or two concurrent ones.

    :ivar hold_s: how long the faults last after the last one was injected.
    :ivar rest: whether the cluster must recover before the next episode.
    """

    disturbances: tuple[Disturbance, ...]
    hold_s: float
    rest: bool

    def __str__(self) -> str:
        what = " + ".join(map(str, self.disturbances))
        return f"{what} for {self.hold_s:.1f} s{'' if self.rest else ', no rest'}"


def available(kinds: Sequence[type[Disturbance]] = KINDS) -> tuple[type[Disturbance], ...]:
    """Return the kinds of fault that this machine supports."""
    return tuple(kind for kind in kinds if not any(machine.lack(need) for need in kind.needs))


def episodes(seed: int, node_ids: Sequence[int], kinds: Sequence[type[Disturbance]] = KINDS) -> Iterator[Episode]:
    """Yield the endless sequence of episodes for ``seed``.

    Every kind occurs once as the first fault of an episode before any kind does so again.
    """
    rng = random.Random(seed)
    while True:
        for kind in rng.sample(list(kinds), len(kinds)):
            disturbances = [kind.draw(rng, node_ids)]
            if rng.random() < _DOUBLED and (second := _compatible_with(disturbances[0], rng, node_ids, kinds)):
                disturbances.append(second)
            yield Episode(tuple(disturbances), rng.uniform(_SHORTEST_S, _LONGEST_S), rest=rng.random() >= _RESTLESS)


def _compatible_with(
    first: Disturbance, rng: random.Random, node_ids: Sequence[int], kinds: Sequence[type[Disturbance]]
) -> Disturbance | None:
    """Return a fault on other nodes that can be combined with ``first``, or None if none is found."""
    for _ in range(_TRIES):
        second = rng.choice(list(kinds)).draw(rng, node_ids)
        if not (first.alone or second.alone or set(first.nodes) & set(second.nodes)):
            return second
    return None
