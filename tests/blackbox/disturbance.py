"""The base class of all injected faults."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import ClassVar, Self

from tests.blackbox.lab import Lab


class Violation(AssertionError):
    """The cluster has violated one of its guarantees."""


class Disturbance:
    """A fault that is injected into a lab and later healed.

    :cvar needs: the required :data:`tests.blackbox.machine.CAPABILITIES`.
    :cvar alone: whether this fault must not be combined with another one.
    :ivar nodes: the IDs of the affected nodes.
    """

    needs: ClassVar[tuple[str, ...]] = ()
    alone: ClassVar[bool] = False
    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Return a random fault of this kind for a cluster with these nodes."""
        raise NotImplementedError

    def begin(self, lab: Lab) -> None:
        """Inject the fault."""
        raise NotImplementedError

    def heal(self, lab: Lab) -> None:
        """Remove the fault."""
        raise NotImplementedError
