"""More watches of one key than a node serves in a reactor turn. Each must get a burst of writes once and in order."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from tests.blackbox.disturbance import Violation
from tests.blackbox.workloads.base import Step, Workload

_WATCHES: Final = 500
_WRITES: Final = 5
_BURST_S: Final = 15.0


class Crowd(Workload):
    """A client that opens many watches on a random node, writes their key, and leaves."""

    required = ("bursts",)
    rest = 10.0
    pause_s = 15.0

    def steps(self) -> Iterable[Step]:
        return (self._burst,)

    def _burst(self) -> None:
        k, key = self.any_node(), b"crowd/%d" % next(self.numbers)
        client = self.ports.etcd(k)
        responses = client.stream("Watch", [{"create_request": {"key": key}}] * _WATCHES, _BURST_S)
        try:
            if any(response.canceled for response in islice(responses, _WATCHES)):
                return  # a node that installs a snapshot may have missed a compacted revision
            versions = [0] * _WATCHES
            for write in [client.start("Put", key=key) for _ in range(_WRITES)]:
                write.result()
            for response in responses:
                if response.canceled:
                    return
                for event in response.events:
                    versions[response.watch_id] += 1
                    if event.kv.version != versions[response.watch_id]:
                        raise Violation(f"a watch on node {k} missed or repeated an event before {event}")
                if min(versions) == _WRITES:
                    self.done["bursts"] += 1
                    return
        finally:
            responses.cancel()
