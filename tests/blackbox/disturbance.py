"""The base class of all injected faults."""

import random
from collections.abc import Sequence
from typing import ClassVar, Self

import attrs

from tests.blackbox.lab import Lab


class Violation(AssertionError):
    """The cluster has violated one of its guarantees."""


class Disturbance:
    """A fault that is injected into a lab and later healed.

    :cvar needs: the required :data:`tests.blackbox.machine.CAPABILITIES`.
    :cvar alone: whether this fault must not be combined with another one.
    :cvar needs_health: whether the cluster must have recovered from all earlier faults.
    :cvar value_bytes: the size to which clients pad a few of their values during this fault.
    :cvar is_planned: whether clients that know all nodes must see no failure.
    :ivar nodes: the IDs of the affected nodes.
    """

    needs: ClassVar[tuple[str, ...]] = ()
    alone: ClassVar[bool] = False
    needs_health: ClassVar[bool] = False
    value_bytes: ClassVar[int] = 0
    is_planned: ClassVar[bool] = False
    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Return a random fault of this kind for a cluster with these nodes."""
        raise NotImplementedError

    def begin(self, lab: Lab) -> None:
        """Inject the fault."""
        raise NotImplementedError

    def must_commit(self) -> Sequence[int]:
        """Return the nodes through which writes must commit while the injected fault persists."""
        return ()

    def heal(self, lab: Lab) -> None:
        """Remove the fault."""
        raise NotImplementedError


@attrs.define(eq=False)
class SoleFault(Disturbance):
    """The only fault in a healthy cluster, so that it can check what the cluster guarantees for this case."""

    alone: ClassVar[bool] = True
    needs_health: ClassVar[bool] = True
    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))

    def heal(self, lab: Lab) -> None:
        """Do nothing, for faults that are over when :meth:`begin` returns."""
