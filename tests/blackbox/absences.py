"""Absences of all nodes, as when one backup schedule covers every host, or a host is evacuated."""

import contextlib
import random
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, Self

from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import RECOVERY_S, Lab, LabNode, endpoint, vbcast
from tests.blackbox.partitions import Filters
from tests.blackbox.ports import eventually
from tests.blackbox.processes import Freeze
from tests.blackbox.workloads.progress import await_commits
from txvbcast.admin_client.http_client import Api
from txvbcast.core.node_states.liveness import LONG_STOP_S
from txvbcast.deploy.init_files import CERTS

#: The announced duration, and the time for which a request may be queued. A passing session reaches neither.
_LONG_S: Final = 180
#: The time that the other nodes get to queue their requests.
_QUEUE_S: Final = 0.5


class Hypervisor:
    """Asks nodes for absences, and freezes each from its confirmation until the others have committed writes."""

    def __init__(self, lab: Lab, apis: dict[int, Api], pool: ThreadPoolExecutor) -> None:
        self._lab = lab
        self._apis = apis
        self._pool = pool
        self._slot = threading.Lock()
        self._pauses: list[Future[None]] = []

    @classmethod
    @contextlib.contextmanager
    def of(cls, lab: Lab) -> Iterator[Self]:
        """Connect to all nodes, so that no handshake delays a request. After the block, wait for all pauses."""
        with contextlib.ExitStack() as stack:
            apis = {k: stack.enter_context(node.api.persistent()) for k, node in lab.nodes.items()}
            for k, api in apis.items():
                eventually(lab, f"node {k} responds", partial(api.get, "/healthz"))
            hypervisor = cls(lab, apis, stack.enter_context(ThreadPoolExecutor(len(apis))))
            yield hypervisor
            while hypervisor._pauses:
                hypervisor._pauses.pop(0).result()

    def pause(self, *node_ids: int, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Begin to pause these nodes, and call ``meanwhile`` whenever one has been frozen."""
        self._pauses += [self._pool.submit(self._pause, k, meanwhile) for k in node_ids]

    def _pause(self, k: int, meanwhile: Callable[[], None]) -> None:
        node = self._lab[k]
        body = {"kind": "snapshot", "expected_ms": _LONG_S * 1000, "wait_ms": _LONG_S * 1000}
        change = self._apis[k].send("POST", "/v1/inactive", body=body, wait_s=_LONG_S).to_json()
        if not change["confirmed"]:
            raise Violation(f"a healthy cluster did not confirm the absence of node {k}: {change}")
        if not self._slot.acquire(blocking=False):
            raise Violation(f"the absence of node {k} was confirmed during that of another node")
        node.freeze()
        self._lab.lull.clear()
        try:
            meanwhile()
            await_commits(self._lab, f"during the confirmed absence of node {k}")
        finally:
            node.thaw()
            self._slot.release()
            node.api.send("DELETE", f"/v1/inactive/{change['change_id']}")


class _Absences(SoleFault):
    """Several nodes ask for an absence. If that is all that happens, no member may be marked as failed."""

    is_planned = True

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(rng.sample(list(node_ids), len(node_ids))))

    def begin(self, lab: Lab) -> None:
        before = lab[lab.wait_master()].await_status()
        with Hypervisor.of(lab) as hypervisor:
            self.request(lab, hypervisor, before["heartbeat_timeout_ms"] / 1000)
        lab.wait_healthy()
        for node in lab.nodes.values() if self.is_planned else ():
            for event in node.api.events({"from": 0, "follow": 0}):
                if event["kind"] == "node_failed" and event["seq"] > before["committed"]:
                    raise Violation(f"a member was evicted although all pauses were confirmed: {event}")

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        """Ask for the absences."""
        raise NotImplementedError


class QueuedAbsences(_Absences):
    """The other nodes ask while the first is absent, so that its return wakes them all."""

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        def queue() -> None:
            hypervisor.pause(*self.nodes[1:])
            time.sleep(heartbeat_timeout_s + _QUEUE_S)  # an unannounced pause of this length would be a failure

        hypervisor.pause(self.nodes[0], meanwhile=queue)


class SimultaneousAbsences(_Absences):
    """All nodes ask at the same moment."""

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        hypervisor.pause(*self.nodes)


class LongAbsence(_Absences):
    """A node stays frozen until the others have dropped the entries that it lacks. It must return with one snapshot."""

    def begin(self, lab: Lab) -> None:
        def snapshots() -> int:
            events = lab[self.nodes[0]].api.events({"from": 0, "follow": 0})
            return sum(
                event["received_bytes"] == event["receiving_bytes"] for event in events if "received_bytes" in event
            )

        before = snapshots()
        super().begin(lab)
        if (count := snapshots() - before) != 1:
            raise Violation(f"node {self.nodes[0]} received {count} snapshots after one long absence")

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        others = [lab[k] for k in self.nodes[1:]]

        def write_past(seq: int) -> bool:
            others[0].api.send("PUT", "/v1/kv/ballast", body=bytes(256 << 10))
            return all(node.await_status()["log_begin"] > seq for node in others)

        def outrun() -> None:
            time.sleep(LONG_STOP_S)  # after a shorter pause, the node would find the entries on its old links
            eventually(lab, "the log is compacted", partial(write_past, others[0].await_status()["committed"]))

        hypervisor.pause(self.nodes[0], meanwhile=outrun)


class CrossedAbsences(_Absences):
    """The master hands over to a successor whose own announcement is still on its way.

    To widen that race, the successor's packets to the master are dropped until both have asked, and the other nodes
    stall briefly, so that they start no election. The clients rest until the first confirmation, because only a node
    without outstanding transactions announces at once.
    """

    needs = ("packet filter",)
    is_planned = False

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        def is_idle() -> bool:
            return not any(node.await_status()["pending"] for node in lab.nodes.values())

        lab.lull.set()
        lab.wait("no transaction is pending", is_idle, RECOVERY_S)
        master = lab.wait_master()
        successor, *others = sorted(lab.nodes.keys() - {master})
        filters, stall = Filters(), Freeze(tuple(others))
        filters.block(lab, master, [successor], ("drop",))
        stall.begin(lab)
        for k in (successor, master):
            hypervisor.pause(k)
            time.sleep(heartbeat_timeout_s / 20)
        filters.remove(lab)
        time.sleep(heartbeat_timeout_s / 3)
        stall.heal(lab)


class WrappedJobs(_Absences):
    """One ``vbcast inactive run`` outlasts its estimate, and a second is ended through another node while it waits."""

    def request(self, lab: Lab, hypervisor: Hypervisor, heartbeat_timeout_s: float) -> None:
        member, proxy = lab[self.nodes[0]], lab[self.nodes[1]]

        def run(absent: LabNode, flag: Path) -> dict[str, Any]:
            words = f"--json --node {endpoint(proxy.node_id, 'http')} inactive run --member {absent.node_id}".split()
            words += f"--kind snapshot --fact expected_s=8 --force --wait {_LONG_S}s".split()
            words += ["sh", "-c", 'touch "$0"; while [ -e "$0" ]; do sleep 0.1; done', str(flag)]

            def attempt() -> Any:
                # A burst of clients can make its connection time out.
                result = vbcast("--cert", lab.directory / CERTS / "admin.pem", *words)
                return not result.get("type", "").endswith("unreachable") and result

            return eventually(lab, "the job reaches its node", attempt)

        def listed(name: str) -> list[dict[str, Any]]:
            return proxy.api.get("/v1/inactive").objects(name)

        def has_outlasted_its_estimate() -> bool:
            change = listed("changes")[-1]
            if change["outcome"]:
                raise Violation(f"an absence ended before its job: {change}")
            return change["elapsed_ms"] > 1.6 * change["announced_ms"]

        with ThreadPoolExecutor() as pool, tempfile.TemporaryDirectory() as folder:
            first, second = Path(folder, "first"), Path(folder, "second")
            running = pool.submit(run, member, first)
            lab.wait("the first job runs", lambda: running.done() or first.exists(), RECOVERY_S)
            if running.done():
                raise Violation(f"a job did not run in a healthy cluster: {running.result()}")
            queued = pool.submit(run, proxy, second)
            eventually(lab, "the second job is queued", lambda: bool(listed("queued")))
            member.api.send("DELETE", "/v1/inactive", {"member": proxy.node_id})
            lab.wait("the second job has left the queue", lambda: queued.done() or second.exists(), RECOVERY_S)
            if second.exists():
                raise Violation("a job ran although its queued absence was ended")
            await_commits(lab, "during a job")
            eventually(lab, "the estimate has passed", has_outlasted_its_estimate)
        running.result()


class Evacuation(SoleFault):
    """All nodes announce a live migration without waiting for a slot, and keep running."""

    is_planned = True
    fields: ClassVar[Mapping[str, object]] = {}

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(rng.sample(list(node_ids), len(node_ids))))

    def begin(self, lab: Lab) -> None:
        body = {"kind": "migrate_out", "expected_ms": _LONG_S * 1000, **self.fields}
        with contextlib.ExitStack() as absences:
            for k in self.nodes:
                change = lab[k].api.send("POST", "/v1/inactive", body=body, wait_s=_LONG_S).to_json()
                absences.callback(lab[k].api.send, "DELETE", f"/v1/inactive/{change['change_id']}")
            await_commits(lab, "while all nodes were inactive")
            self.check(lab)
        lab.wait_healthy()

    def check(self, lab: Lab) -> None:
        """Check that every node keeps its vote while all are absent."""

        def members() -> list[dict[str, Any]]:
            return lab[self.nodes[0]].api.get("/v1/status").objects("members")

        eventually(lab, "all nodes are inactive", lambda: all(each["standing"] == "inactive" for each in members()))
        if lost := [each["node_id"] for each in members() if not each["voter"]]:
            raise Violation(f"nodes {lost} lost their votes in absences, although no floor is set")


class PlatformEvacuation(Evacuation):
    """An evacuation that is announced as a platform's adapter would, without any wait."""

    fields: ClassVar[Mapping[str, object]] = {"wait_ms": 1}
