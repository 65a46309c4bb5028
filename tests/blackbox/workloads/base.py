"""The base class of all workloads."""

import itertools
import random
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import ClassVar, Final

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import RECOVERY_S, Lab
from tests.blackbox.ports import Ports, is_transient

_REST_MAX_S: Final = 20.0

Step = Callable[[], object]


class Workload:
    """Clients of one feature, with the checks of their results.

    Each step is repeated on its own thread. An error that a fault can explain ends only that repetition. Any other
    exception, such as a :class:`Violation`, fails the session.

    :cvar settings: the top-level configuration keys that every node needs for this workload.
    :cvar required: the keys of ``done`` that must not stay at zero.
    :cvar pause_s: the mean pause between two repetitions of a step.
    :cvar rest: the shortest pause as a multiple of the step's duration, which lightens the load on a slow machine.
    :ivar done: how often each kind of work has succeeded.
    :ivar complaints: the errors that have ended steps for good.
    """

    settings: ClassVar[Mapping[str, object]] = {}
    required: ClassVar[tuple[str, ...]]
    pause_s: ClassVar[float]
    rest: ClassVar[float] = 0.0

    def __init__(self, lab: Lab, seed: int) -> None:
        self.name = type(self).__name__
        self.lab = lab
        self.ports = Ports(lab)
        self.rng = random.Random(f"{seed}/{self.name}")
        self.numbers = itertools.count(1)
        self.done: Counter[str] = Counter(dict.fromkeys((*self.required, "interrupted"), 0))
        self.complaints: list[str] = []
        self.stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def steps(self) -> Iterable[Step]:
        """Return the steps, which run concurrently."""
        raise NotImplementedError

    def check(self) -> Iterable[str]:
        """Return the violations that the steps could not see. All steps have ended, and the cluster is healthy."""
        return ()

    def any_node(self) -> int:
        """Return the ID of a random node."""
        return self.rng.choice(list(self.lab.nodes))

    def missing(self) -> list[str]:
        """Return the required kinds of work that have never succeeded."""
        return [f"{self.name}: {kind}" for kind in self.required if not self.done[kind]]

    def start(self) -> None:
        """Repeat the steps until ``stopping`` is set."""
        self._threads = [threading.Thread(target=self._repeat, args=(step,), daemon=True) for step in self.steps()]
        for thread in self._threads:
            thread.start()

    def join(self) -> None:
        """Wait until the steps have ended."""
        for thread in self._threads:
            thread.join(RECOVERY_S)
            if thread.is_alive():
                raise Violation(f"a request of {self.name} never ended")

    def _repeat(self, step: Step) -> None:
        pause_s, retry_s = self.pause_s / 2, min(self.pause_s, 3.0)
        while not self.stopping.wait(self.rng.uniform(0.5, 1.5) * pause_s):
            if self.lab.lull.is_set():
                pause_s = retry_s
                continue
            began_s = time.monotonic()
            try:
                step()
                rest_s = min(_REST_MAX_S, self.rest * (time.monotonic() - began_s))
                pause_s = retry_s if self.missing() else max(self.pause_s, rest_s)
            except Exception as error:  # noqa: BLE001 - the session reports it
                if not is_transient(error):
                    detail = str(error) if isinstance(error, Violation) else traceback.format_exc()
                    self.complaints.append(f"{self.name}: {detail}")
                    return
                self.done["interrupted"] += 1
                pause_s = retry_s
