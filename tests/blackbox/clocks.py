"""Faults that step the wall clocks of running nodes."""

import random
import time
from collections.abc import Sequence
from email.utils import parsedate_to_datetime
from typing import ClassVar, Final, Self

import attrs

from tests.blackbox.disturbance import Disturbance
from tests.blackbox.lab import Lab, LabNode
from txvbcast.admin_client.exit_codes import CommandError

#: Clock steps in seconds, as caused by a small correction, a bad time server or an empty battery.
STEPS_S: Final = (-86_400, -600, -30, -5, 5, 30, 600, 86_400)

#: The tolerance for reading a node's clock. The Date header has whole seconds, and the request takes time.
_TOLERANCE_S: Final = 2.0


def set_clock(lab: Lab, node_id: int, ahead_s: int) -> None:
    """Set a node's wall clock ``ahead_s`` ahead of the machine's, and wait until the step has taken effect."""
    node = lab[node_id]
    assert node.offset_file is not None
    beside = node.offset_file.with_suffix(".new")
    beside.write_text(f"{ahead_s:+d}")
    beside.replace(node.offset_file)  # the node may read it at any moment
    lab.wait(f"node {node_id} has stepped its clock to {ahead_s:+d} s", lambda: _is_ahead(node, ahead_s))


def _is_ahead(node: LabNode, ahead_s: int) -> bool:
    try:
        date = node.api.get("/v1/status").headers["date"]
    except CommandError:
        return False
    return abs(parsedate_to_datetime(date).timestamp() - time.time() - ahead_s) <= _TOLERANCE_S


@attrs.define(eq=False)
class StepClock(Disturbance):
    """The wall clocks of some nodes are stepped, and later stepped back."""

    needs: ClassVar[tuple[str, ...]] = ("stepped clock",)
    nodes: tuple[int, ...]
    ahead_s: int

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose the lowest node, the highest, or both. Only these have a wall clock that can be stepped."""
        lowest, highest = min(node_ids), max(node_ids)
        return cls(rng.choice(((lowest,), (highest,), (lowest, highest))), rng.choice(STEPS_S))

    def begin(self, lab: Lab) -> None:
        for k in self.nodes:
            set_clock(lab, k, self.ahead_s)

    def heal(self, lab: Lab) -> None:
        for k in self.nodes:
            set_clock(lab, k, 0)
