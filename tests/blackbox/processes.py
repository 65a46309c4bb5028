"""Process faults: kills, clean shutdowns, announced and unannounced freezes, and CPU starvation."""

import random
import signal
import threading
from collections.abc import Sequence
from typing import ClassVar, Final, Self

import attrs

from tests.blackbox.disturbance import Disturbance
from tests.blackbox.lab import Lab, LabNode
from txvbcast.admin_client.exit_codes import CommandError

#: A starved process alternates between being stopped and running, for these durations.
_STOPPED_S: Final = 0.08
_RUNNING_S: Final = 0.02


@attrs.define(eq=False)
class Kill(Disturbance):
    """Some nodes are killed simultaneously with SIGKILL, and later restarted."""

    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        count = rng.choice((1, 1, 1, 2, len(node_ids)))
        return cls(tuple(rng.sample(list(node_ids), count)))

    def begin(self, lab: Lab) -> None:
        """Signal all nodes before waiting for any of them."""
        for k in self.nodes:
            lab[k].signal(signal.SIGKILL)
        for k in self.nodes:
            lab[k].reap()

    def heal(self, lab: Lab) -> None:
        for k in self.nodes:
            lab[k].start()


@attrs.define(eq=False)
class Stop(Disturbance):
    """A node is shut down cleanly, and later restarted."""

    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))

    def begin(self, lab: Lab) -> None:
        for k in self.nodes:
            lab[k].stop()

    def heal(self, lab: Lab) -> None:
        for k in self.nodes:
            lab[k].start()


@attrs.define(eq=False)
class Freeze(Disturbance):
    """Some nodes are frozen without an announcement."""

    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose at most a bare majority. If all nodes were frozen, none would be left to notice."""
        return cls(tuple(rng.sample(list(node_ids), rng.randint(1, len(node_ids) // 2 + 1))))

    def begin(self, lab: Lab) -> None:
        for k in self.nodes:
            lab[k].freeze()

    def heal(self, lab: Lab) -> None:
        for k in self.nodes:
            lab[k].thaw()


@attrs.define(eq=False)
class Depose(Disturbance):
    """The master is frozen until another node has replaced it, and then resumes with its queued requests."""

    alone: ClassVar[bool] = True
    nodes: tuple[int, ...]
    _frozen: int = attrs.field(default=0, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Claim all nodes, because the master is not known yet."""
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        self._frozen = lab.wait_master()
        lab[self._frozen].freeze()
        lab.wait_other_master(self._frozen)

    def heal(self, lab: Lab) -> None:
        lab[self._frozen].thaw()


@attrs.define(eq=False)
class FreezeAnnounced(Disturbance):
    """Some nodes, one after the other, announce an absence of ``expected_ms`` and are frozen."""

    nodes: tuple[int, ...]
    expected_ms: int
    _change_ids: dict[int, int] = attrs.field(factory=dict, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose between one node and all but one, and an estimate that may be too short."""
        count = rng.choice((1, 1, rng.randint(1, len(node_ids) - 1)))
        return cls(tuple(rng.sample(list(node_ids), count)), rng.choice((100, 3000, 3000)))

    def begin(self, lab: Lab) -> None:
        """Announce, and freeze even without a confirmation, because not every VM change is deferrable."""
        body = {"kind": "freeze", "expected_ms": self.expected_ms}
        for k in self.nodes:
            lab.wait_serving(k)
            answer = lab[k].api.send("POST", "/v1/inactive", body=body, wait_s=5.0)
            self._change_ids[k] = answer.field("change_id", int)
            lab[k].freeze()

    def heal(self, lab: Lab) -> None:
        """Thaw the nodes and end their absences. A node may already have ended an overdue absence itself."""
        for k in self.nodes:
            lab[k].thaw()
            try:
                lab[k].api.send("DELETE", f"/v1/inactive/{self._change_ids[k]}")
            except CommandError as failed:
                if failed.kind != "not-found":
                    raise


@attrs.define(eq=False)
class Starve(Disturbance):
    """A node runs for only a fifth of the time, in short slices."""

    nodes: tuple[int, ...]
    _thread: threading.Thread | None = attrs.field(default=None, init=False, repr=False)
    _over: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))

    def begin(self, lab: Lab) -> None:
        self._thread = threading.Thread(target=self._hold, args=(lab[self.nodes[0]],), daemon=True)
        self._thread.start()

    def _hold(self, node: LabNode) -> None:
        while not self._over.is_set():
            node.signal(signal.SIGSTOP)
            self._over.wait(_STOPPED_S)
            node.signal(signal.SIGCONT)
            self._over.wait(_RUNNING_S)

    def heal(self, lab: Lab) -> None:
        self._over.set()
        assert self._thread is not None
        self._thread.join()


@attrs.define(eq=False)
class MoveMaster(Disturbance):
    """An operator moves mastership to a random node."""

    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))

    def begin(self, lab: Lab) -> None:
        """Request the handover, which the cluster may reject."""
        lab.wait_serving(self.nodes[0])
        try:
            lab[self.nodes[0]].api.send("POST", "/v1/master", body={"to": self.nodes[0]}, wait_s=5.0)
        except CommandError as failed:
            if failed.kind not in ("aborted", "no-quorum", "outcome-unknown"):
                raise

    def heal(self, lab: Lab) -> None:
        """Do nothing, because a handover needs no healing."""
