"""Decide from the injected faults which members may have lost their vote to ``quorum.last_man_standing``."""

from collections.abc import Iterable

from txvbcast.core.base import epochs
from txvbcast.sim.cluster import Cluster
from txvbcast.store.entry_lists import between, last_seq


class SilentMembers:
    """The members that may have looked silent to a master, since all machines were last healthy and voting.

    A fault of a member explains its own silence, and a fault of a master explains that of any member.
    """

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._hit: set[int] = set()
        self._unexplained: set[int] = set()
        self._first_seq = 0

    def reset(self) -> None:
        """Forget the faults so far."""
        self._hit.clear()
        self._first_seq = last_seq(self._world.applied)

    def note_faults(self, machines: Iterable[int]) -> None:
        """Remember that faults or absences have hit these machines."""
        self._hit.update(machines)

    def note_votes(self, lacking: set[int], leaders: set[int]) -> None:
        """Record which members lack their vote now, so that no later fault explains that."""
        self._unexplained = lacking - self.explained(leaders) if lacking else set()

    def explained(self, leaders: set[int]) -> set[int]:
        """Return the members whose silence a fault explains.

        :param leaders: the recent masters and candidates. The logs supply the earlier masters.
        """
        world = self._world
        terms = {entry.epoch for k in world.present for entry in between(world.disks[k].entries, self._first_seq)}
        has_hit_master = not self._hit.isdisjoint({*leaders, *map(epochs.master_of, terms)})
        return (set(world.present) if has_hit_master else self._hit) - self._unexplained
