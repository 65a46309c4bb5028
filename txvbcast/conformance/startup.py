"""The check that precedes all cases: the program starts, listens, and states a supported feature level."""

import contextlib
import functools

from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.loop import Violation
from txvbcast.conformance.results import Evidence
from txvbcast.conformance.target import Target
from txvbcast.wire.messages import LEVEL_MIN


@functools.cache
def check_startup(target: Target) -> int | Evidence:
    """Start the program once, and return its feature level, or the evidence that it cannot be tested."""
    with contextlib.closing(Cluster(target)) as cluster:
        try:
            cluster.start()
            cluster[1].connect()
            if (level := cluster.hello.level) < LEVEL_MIN:
                raise Violation(f"the node states feature level {level}, but every profile needs {LEVEL_MIN} (LINK-20)")
        except Violation as error:
            return Evidence.collect(error, cluster)
        return level
