"""Real clusters whose deduplication table is full: a rolling upgrade, resends, and a backup by the last release."""

import itertools
import random
import threading
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import attrs

from tests.cluster.running import ROOT, ClusterCase, tolerate_stalls
from tests.released.trees import LAST_RELEASE, run_vbcast, tree_of
from tests.tiers import thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.client import blocking
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.errors import OutcomeUnknown, SubmissionError
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.wire.kv import decode_result, put_payload
from txvbcast.wire.messages import LEVEL

TIMEOUT_S = 30.0


class FullTableCase(ClusterCase):
    closed = False
    timeout = 600

    def check_cluster(self) -> None:
        """Run the checks that do not need an uncompacted log."""
        self._wait_everywhere()
        self._check_stores_equal()
        self._check_for_defects()

    def start_with_snapshots(self, size: int, program: Path | None = None) -> None:
        for node in self.make(size, program=program).nodes.values():
            node.config.write_text(node.config.read_text() + "\nsnapshot_every: 256KiB\n")
        self.run_cluster()

    def connect(self, node_id: int) -> blocking.Client:
        return blocking.connect(str(load(self.cluster[node_id].config).listen.client), timeout=TIMEOUT_S)

    def use(self, request_ids: Iterable[str]) -> None:
        """Commit a put with each of these request IDs, unless only the ID's fingerprint is left."""
        remaining = iter(request_ids)
        with self.connect(1) as client:
            while ids := list(itertools.islice(remaining, 1000)):
                payloads = [put_payload("filler", b"")] * len(ids)
                outcomes = client.submit_many("kv", payloads, timeout=TIMEOUT_S, request_ids=ids)
                self.assertLessEqual({error.code for error in outcomes.failures.values()}, {"already-applied"})

    def put(self, node: LocalNode, request_id: str, since: int | None = None) -> int:
        """Write the key ``request_id`` over HTTP, and return the seq."""
        query = {"request_id": request_id, "timeout_ms": int(1000 * TIMEOUT_S)}
        return node.api.send("PUT", f"/v1/kv/{quote(request_id)}", query, b"", TIMEOUT_S, since=since).field("seq", int)

    def snapshot_seq(self, node_id: int) -> int:
        return self.cluster[node_id].api.get("/v1/status").to_json()["state_on_disk"]["seq"]


@thorough
class UpgradeTests(FullTableCase):
    def test_nodes_are_equal_after_a_rolling_upgrade_under_conflicting_votes(self) -> None:
        self.start_with_snapshots(3, tree_of(LAST_RELEASE))
        self.orders = (f"order#{number}" for number in itertools.count(1))
        self.use(itertools.islice(self.orders, DEDUP_LIMITS.results))
        self.use(f"plain-{number}" for number in range(DEDUP_LIMITS.sessions - 10))
        self.counts, self.stop = Counter[tuple[int, str]](), threading.Event()
        with ThreadPoolExecutor(3) as pool:
            self.rivals = [pool.submit(self.increment, node_id) for node_id in (1, 2, 3)]
            try:
                self.roll()
            finally:
                self.stop.set()
        for rival in self.rivals:
            rival.result()

        self._wait_everywhere()
        sample = [f"plain-{number}" for number in range(0, DEDUP_LIMITS.sessions, 50)]
        sample += [f"order#{number}" for number in range(1, DEDUP_LIMITS.results, 500)]
        first, *others = ([self.outcome(k, quote(each)) for each in sample] for k in (1, 2, 3))
        self.assertEqual((others, set(map(bool, first))), ([first] * 2, {False, True}))
        won, lost, unknown = (sum(self.counts[k, kind] for k in (1, 2, 3)) for kind in ("won", "lost", "unknown"))
        self.assertIn(int(self.cluster[1].api.get("/v1/kv/counter").content), range(won, won + unknown + 1))
        self.assertGreater(lost, 0)
        check = run_vbcast(ROOT, "--node", self.cluster[1].api.url, "check-corruption")
        self.assertEqual(check.returncode, 0, check.stdout + check.stderr)

    def roll(self) -> None:
        """Upgrade each node. Then restart one from a snapshot of the release, and one from a later snapshot."""
        for node_id in (3, 2, 1):
            self.replace(node_id)
        self.wait_until("the feature level is current", lambda: (self.cluster[1].status() or {}).get("level") == LEVEL)
        self.replace(2)
        seq = self.put(self.cluster[1], "payment")
        while self.snapshot_seq(3) < seq:
            self.use(itertools.islice(self.orders, 2000))
        self.replace(3)
        self.assertEqual(self.put(self.cluster[3], "payment"), seq)

    def replace(self, node_id: int) -> None:
        """Restart a node with this version, cause evictions, and wait until every rival has made progress."""
        self.cluster[node_id].stop()
        self.cluster.nodes[node_id] = attrs.evolve(self.cluster[node_id], program=None)
        self.restart(node_id)
        self.wait_home()
        self.use(itertools.islice(self.orders, 100))
        self.use(f"plain-{number}" for number in range(0, 2000, 20))  # each is a duplicate, or has left no trace
        before = self.counts.copy()
        self.wait_until("every rival has won", lambda: all(self.counts[k, "won"] > before[k, "won"] for k in (1, 2, 3)))

    def increment(self, node_id: int) -> None:
        """Keep incrementing one key by two-phase commit, in new sessions that prefer one node."""
        while not self.stop.wait(random.random() / 20):
            with self.connect(node_id) as client:
                for _ in range(3):
                    self.counts[node_id, self._try_increment(client)] += 1

    def _try_increment(self, client: blocking.Client) -> str:
        try:
            item = client.get("counter", timeout=TIMEOUT_S)
            value, version = (int(item.value), item.version) if item else (0, 0)
            committed = client.submit("kv", put_payload("counter", b"%d" % (value + 1), version), "2pc")
        except SubmissionError as error:
            return "unknown" if isinstance(error, OutcomeUnknown) else "lost"
        return "won" if decode_result(committed.result).ok else "lost"


@thorough
class ForgottenSessionTests(FullTableCase):
    def assert_refused(self, node: LocalNode, since: int) -> None:
        attempts = [(each, None, "already-applied") for each in ("payment", "order#1")]
        for request_id, seq, code in (self.generated, since, "session-forgotten"), *attempts:
            refusal = self.assertRaises(CommandError, self.put, node, request_id, seq)
            self.assertEqual((refusal.kind, refusal.document["code"]), ("outcome-unknown", code))
        for body in {"request_id": self.generated, "since": since}, {"request_id": self.generated}:
            refusal = self.assertRaises(CommandError, node.api.send, "POST", "/v1/settlements", None, body, TIMEOUT_S)
            self.assertEqual((refusal.kind, refusal.document["code"]), ("outcome-unknown", "session-forgotten"))
        for body in {"request_id": "payment"}, {"request_id": "order#1"}, {"request_id": "order#1", "since": since}:
            settled = node.api.send("POST", "/v1/settlements", None, body, TIMEOUT_S)
            self.assertEqual(settled.field("outcome", str), "committed")

    def test_only_resends_are_refused_also_after_restoring_the_backup_of_a_release(self) -> None:
        self.start_with_snapshots(1)
        node, keys = self.cluster[1], Path(self.mktemp()).absolute()
        seq = self.put(node, "payment", since=0)
        self.put(node, "order#1", since=0)
        with self.connect(1) as departed:
            departed.put("generated", "value", timeout=TIMEOUT_S)
            self.generated = f"{departed.session}#1"
        with self.connect(1) as idle:
            self.use(f"plain-{number}" for number in range(3 * DEDUP_LIMITS.sessions))
            idle.put("idle", "value", timeout=TIMEOUT_S)
        keys.write_text('{"key": "imported", "value": "value"}\n')
        self.assertEqual(run_vbcast(ROOT, "--node", node.api.url, "kv", "import", keys).returncode, 0)
        self.wait_until("a snapshot has forgotten sessions", lambda: self.snapshot_seq(1) > seq + 15)
        self.assert_refused(node, seq - 1)
        self.assertEqual(self.assertRaises(CommandError, self.put, node, "payment", -1).kind, "bad-request")

        code, backup = tree_of(LAST_RELEASE), Path(self.mktemp()).absolute()
        restored = LocalCluster(Path(self.mktemp()).absolute(), 1)
        self.addCleanup(restored.stop)
        tolerate_stalls(restored)
        for version, *words in (
            (code, "backup", backup),
            (code, "verify", backup),
            (ROOT, "restore", backup, restored.directory),
        ):
            result = run_vbcast(version, "--node", node.api.url, *words)
            self.assertEqual(result.returncode, 0, result.stderr)
        restored.start()
        self.assert_refused(restored[1], seq - 1)
        self.assertEqual(restored[1].api.get("/v1/kv").to_json()["items"], self._keys(1))
