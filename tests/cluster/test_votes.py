"""2PC and 3PC transactions in real clusters."""

import json
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import attrs

from tests import ROOT
from tests.cluster import notes_node
from tests.cluster.load import COMMITTED, UNKNOWN, Submission, put
from tests.cluster.running import ClusterCase
from tests.tiers import extended, thorough
from txvbcast.wire.messages import Entry

#: The example counter's limit on each node.
LIMITS = {1: 100, 2: 100, 3: 10}


@extended
class CounterExampleTests(ClusterCase):
    """The example program, as a user would run it."""

    examples = ROOT / "examples"

    def count(self, node_id: int, amount: str, mode: str) -> Submission:
        """Add to the counter through one node."""
        submission = put(node_id, "count")
        submission.rm, submission.payload, submission.mode = "counter", amount.encode(), mode
        return self.submit(submission)

    def values(self, mode: str) -> list[str]:
        """Return the counter's value on each node."""
        answers = [self.count(node_id, "+0", mode) for node_id in self.cluster.nodes]
        return [answer.facts["result"] for answer in answers]

    def longest_log(self) -> list[Entry]:
        """Return the longest log. A commit needs only a majority, so any single node may lag."""
        return max(self.cluster.logs().values(), key=len)

    def check_refusal(self, mode: str) -> None:
        """Check that a transaction that node 3 refuses has no effect, and that the error names the node and reason."""
        self.make()
        self.run_with(lambda node: (str(self.examples / "counter.py"), node.config.name, str(LIMITS[node.node_id])))
        self.run_cluster()
        self.assertEqual(self.count(2, "+4", mode).facts["result"], "4")
        before = self.longest_log()
        for node_id in (1, 2, 3, 1, 2, 3):  # the total would exceed the other limits if aborts were not released
            refused = self.count(node_id, "+30", mode)
            self.assertEqual((refused.kind, refused.facts["who"]), ("aborted", [3]), str(refused))
            self.assertIn("the counter is 4 and must stay from 0 to 10 (node 3)", refused.facts["detail"])
        self.assertEqual(self.longest_log(), before)
        self.assertEqual(self.values(mode), ["4", "4", "4"])
        self.assertEqual(self.count(3, "+6", mode).facts["result"], "10")
        self.assertEqual(self.values(mode), ["10", "10", "10"])

    def test_2pc_transaction_refused_by_one_node_has_no_effect(self) -> None:
        self.check_refusal("2pc")

    @thorough
    def test_3pc_transaction_refused_by_one_node_has_no_effect(self) -> None:
        self.check_refusal("3pc")


@attrs.frozen
class CallHistory:
    """The calls that one node's resource manager received, grouped by incarnation."""

    incarnations: tuple[tuple[dict[str, Any], ...], ...]

    @classmethod
    def read(cls, path: Path) -> CallHistory:
        """Parse a notes file."""
        incarnations: list[list[dict[str, Any]]] = []
        for line in path.read_text().splitlines():
            note = json.loads(line)
            if note["call"] == "start":
                incarnations.append([])
            else:
                incarnations[-1].append(note)
        return cls(tuple(map(tuple, incarnations)))

    def calls(self, request_id: str) -> list[str]:
        """Return the calls for one transaction in the latest incarnation."""
        return [note["call"] for note in self.incarnations[-1] if note["request_id"] == request_id]

    def unbalanced(self) -> list[str]:
        """List the accepted transactions without exactly one commit or abort, and the refused ones with either."""
        wrong = []
        for number, incarnation in enumerate(self.incarnations, start=1):
            calls: dict[tuple[str, int], list[str]] = defaultdict(list)
            for note in incarnation:
                calls[tuple(note["tx"])].append(note["call"] if note["call"] != "vote" else str(note["accepts"]))
            cut_short = number < len(self.incarnations)
            wrong += [f"{tx}: {made}" for tx, made in calls.items() if not _is_balanced(made, cut_short)]
        return wrong


def _is_balanced(calls: list[str], cut_short: bool) -> bool:
    whole = (
        ["prepare", "True", "commit"],
        ["prepare", "True", "abort"],
        ["prepare", "False"],
        ["commit"],  # decided while this node was absent
    )
    return calls in whole or (cut_short and any(calls == each[: len(calls)] for each in whole))


@extended
class VotingTests(ClusterCase):
    """Resource managers that vote no, or vote late."""

    def notes_of(self, node_id: int) -> Path:
        """Return the path of a node's notes file."""
        return self.cluster.directory / f"notes{node_id}.txt"

    def calls(self, node_id: int, submission: Submission) -> list[str]:
        """Return the calls that a node's resource manager received for a transaction in its latest incarnation."""
        return CallHistory.read(self.notes_of(node_id)).calls(submission.request_id)

    def setUp(self) -> None:
        super().setUp()
        self.make()
        self.run_with(lambda node: (notes_node.__file__, node.config.name, str(self.notes_of(node.node_id))))
        self.run_cluster()

    def check_cluster(self) -> None:
        """Also check that every yes vote was followed by exactly one commit or abort."""
        super().check_cluster()
        for node_id in self.cluster.nodes:
            self.assertEqual(CallHistory.read(self.notes_of(node_id)).unbalanced(), [], f"at node {node_id}")

    def voted_transaction(self, node_id: int, mode: str, **lists: list[int]) -> Submission:
        """Return a transaction for ``notes``. ``lists`` names the nodes that refuse it or hold their vote."""
        submission = put(node_id, "asked")
        submission.rm, submission.payload, submission.mode = "notes", json.dumps(lists).encode(), mode
        return submission

    def test_transactions_in_one_flight_are_accepted_or_refused_individually(self) -> None:
        for mode in ("2pc", "3pc"):

            def make(node_id: int, mode: str = mode) -> Submission:
                submission = self.voted_transaction(node_id, mode)
                if int(submission.request_id.split("-")[1]) % 4 == 0:
                    submission.payload = b'{"refuse": [3]}'
                return submission

            with self.load(1, 2, 3, per_s=400, make=make) as load:
                load.wait_committed(300)
            refused = [each for each in load.submissions if b"refuse" in each.payload]
            self.assertGreater(len(refused), 50)
            self.assertEqual(sorted(map(str, load.failed())), sorted(map(str, refused)))
            self.assertEqual({(each.kind, *each.facts["who"]) for each in refused}, {("aborted", 3)})
            for each in refused:
                self.assertIn(notes_node.REASON, each.facts["detail"])
                self.assertEqual(self.outcome(each.node_id, each.request_id), None)

    def check_coordinator_killed(self, coordinator: int) -> None:
        """Kill the coordinator after only some nodes have voted, and check that every node aborts the transaction."""
        submission = self.voted_transaction(coordinator, "3pc", hold=[3])
        voted = next(k for k in (1, 2) if k != coordinator)
        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(self.submit, submission)
            self.wait_until(
                f"node {voted} has voted and node 3 is preparing",
                lambda: self.calls(voted, submission) == ["prepare", "vote"] and bool(self.calls(3, submission)),
            )
            self.cluster[coordinator].kill()
            self.assertEqual(client.result().kind, UNKNOWN)
        self.assertEqual(self.calls(voted, submission), ["prepare", "vote"])
        for node_id in (voted, 3):
            self.wait_failed(node_id, coordinator)
        released = ["prepare", "vote", "abort"]
        self.wait_until("the early voter has aborted", lambda: self.calls(voted, submission) == released)
        self.assertEqual(self.calls(3, submission), ["prepare"])
        self.notes_of(3).with_suffix(".vote").touch()
        self.wait_until("the late voter has aborted", lambda: self.calls(3, submission) == released)
        self.check_fenced(submission, coordinator, released)

    def wait_failed(self, node_id: int, member: int) -> None:
        """Wait until a node reports ``member``, and no other node, as failed."""
        self.wait_until(
            f"node {node_id} reports node {member} as failed",
            lambda: [event["node_id"] for event in self.events(node_id, "node_failed")] == [member],
        )

    def wait_applied(self, node_id: int, submission: Submission) -> None:
        self.wait_until(
            f"node {node_id} has applied {submission.request_id}",
            lambda: self.calls(node_id, submission) == ["prepare", "vote", "commit"],
        )

    def check_fenced(self, submission: Submission, coordinator: int, released: list[str]) -> None:
        """Restart the coordinator, and check that it commits again while the fenced transaction has no effect."""
        self.restart(coordinator)
        self.wait_home()
        later = self.submit(self.voted_transaction(coordinator, "3pc"))
        self.assertEqual(later.kind, COMMITTED, str(later))
        for node_id in self.cluster.nodes:
            self.wait_applied(node_id, later)
            self.assertEqual(self.outcome(node_id, submission.request_id), None)
            self.assertEqual(self.calls(node_id, submission), [] if node_id == coordinator else released)

    def test_transaction_aborts_when_its_coordinator_is_killed(self) -> None:
        self.check_coordinator_killed(2)

    @thorough
    def test_transaction_aborts_when_the_coordinating_master_is_killed(self) -> None:
        self.check_coordinator_killed(1)
