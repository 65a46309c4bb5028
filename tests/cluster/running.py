"""Support for tests that run real node processes: starting a cluster, and the checks that follow every test."""

import json
import os
import re
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

import attrs
from twisted.trial import unittest

from tests import ROOT
from tests.cluster.forked import POLL_INTERVAL_S, ForkedCluster, ForkedNode, can_fork, fork
from tests.cluster.load import COMMITTED, UNKNOWN, UNREACHABLE, Load, Submission, put
from tests.patience import WAIT_S
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.config.file import load as load_config
from txvbcast.deploy.init_files import CERTS
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode, is_settled
from txvbcast.wire.external_messages import state_manager
from txvbcast.wire.labels import INTERNAL_PREFIX, labels_of, requests
from txvbcast.wire.messages import Entry

#: The heartbeat timeout of clusters that tolerate stalls.
LONG_TIMEOUT_S = 3
#: Log text that indicates a bug.
_DEFECTS = ("Traceback", "#critical", "Unhandled error", "#error")
#: Scripts that many nodes run, and that do not depend on which modules are already imported.
_FORKED_SCRIPTS = ("frequent_snapshots_node.py", "notes_node.py", "counter.py")

Place = tuple[int, int]


@attrs.frozen
class Logged:
    """A transaction in the log."""

    place: Place
    rm: str
    payload: bytes
    request_id: str | None


def live_transactions(log: Sequence[Entry]) -> Iterator[Logged]:
    """Yield the clients' transactions in a log in order, except for snapshot uploads and those in fenced flights."""
    since: dict[int, tuple[int, int]] = defaultdict(lambda: (0, 0))
    for entry in log:
        if entry.standing is not None:
            since[entry.standing.node_id] = (entry.seq, entry.standing.incarnation)
        if entry.flight is None:
            continue
        changed_at, incarnation = since[entry.flight.id.origin]
        if entry.flight.born < changed_at or entry.flight.id.incarnation < incarnation:
            continue
        items = enumerate(entry.flight.items)
        for label in labels_of(entry.flight):
            for request, (index, payload) in zip(requests((label,)), items, strict=False):
                if not label.rm.startswith(INTERNAL_PREFIX) and not label.rm.endswith(state_manager("")):
                    yield Logged((entry.seq, index), label.rm, payload, request.text if request is not None else None)


@attrs.define(eq=False)
class ProgramNode(ForkedNode):
    """A node that runs under a custom Python script or an earlier version.

    :ivar words: the interpreter's arguments.
    :ivar code: the directory from which ``txvbcast`` is imported.
    """

    words: tuple[str, ...] = ()
    code: Path = ROOT

    def start(self) -> None:
        """Start the process in the directory of its configuration file."""
        if self.code == ROOT and self.words[0].endswith(_FORKED_SCRIPTS) and can_fork():
            self.process = fork(self.words, self.log, self.config.parent)
            return
        environment = {**os.environ, "PYTHONPATH": str(self.code)}
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, *self.words],
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                cwd=self.config.parent,
                env=environment,
            )


def load_on(
    cluster: LocalCluster, nodes: Iterable[LocalNode], per_s: float = 100.0, make: Callable[[int], Submission] = put
) -> Load:
    """Return a load on some nodes of a cluster, with the operator's credentials."""
    addresses = {}
    for node in nodes:
        parts = urlsplit(node.api.url)
        assert parts.hostname is not None and parts.port is not None
        addresses[node.node_id] = (parts.hostname, parts.port)
    return Load(addresses, per_s, make, None if cluster.credentials is None else cluster.credentials.context)


def common_master(nodes: Iterable[LocalNode]) -> int | None:
    """Return the master if all nodes agree on it and see every member as normal and linked, otherwise None.

    The master must already serve clients. The cluster need not be idle.
    """
    masters = set()
    for node in nodes:
        document = node.status()
        if document is None or document["state"] != "normal" or not document["quorum"]["ok"]:
            return None
        if not all(member["standing"] == "normal" and member["linked"] for member in document["members"]):
            return None
        masters.add(document["master"])
    return masters.pop() if len(masters) == 1 else None


def tolerate_stalls(cluster: LocalCluster) -> None:
    """Configure a long heartbeat timeout, so that a stall of the machine does not count as a node failure."""
    set_long_heartbeat_timeout(node.config for node in cluster.nodes.values())


def set_long_heartbeat_timeout(configs: Iterable[Path]) -> None:
    """Set the long heartbeat timeout in configuration files. Native clients adopt it as their silence timeout."""
    set_heartbeat(configs, f"interval: 100ms, timeout: {LONG_TIMEOUT_S}s")


def set_heartbeat(configs: Iterable[Path], settings: str) -> None:
    """Set or replace the ``heartbeat`` line of configuration files, with ``settings`` such as "preset: wan"."""
    for path in configs:
        path.write_text(re.sub(r"(?m)^heartbeat: \{.*\n", "", path.read_text()) + f"heartbeat: {{{settings}}}\n")


def wait_for_lowest_master(cluster: LocalCluster) -> None:
    """Wait for the handback to the lowest node. Another node may have won the first election."""
    nodes, lowest = cluster.nodes.values(), min(cluster.nodes)
    cluster.wait("the lowest node is master", lambda: common_master(nodes) == lowest, WAIT_S, POLL_INTERVAL_S)


def endpoint(node: LocalNode) -> str:
    """Return the endpoint string of a node's native port."""
    address = load_config(node.config).listen.client
    return f"tcp:{address.host}:{address.port}"


def environment_of_clients(cluster: LocalCluster) -> dict[str, str]:
    """Return the environment for a client process that uses this checkout and the operator's certificate."""
    credentials = {"VBCAST_CERT": str(cluster.directory / CERTS / "admin.pem")} if cluster.credentials else {}
    return {"PYTHONPATH": str(ROOT), "PATH": "/usr/bin:/bin", **credentials}


class ClusterCase(unittest.TestCase):
    """Base class for tests with one cluster, which :meth:`start` or :meth:`make` creates.

    Every node must be running when the test ends. Once the cluster has settled, the nodes are compared with each other
    and with the responses that clients received.

    :ivar submissions: the test's transactions, except for those submitted by :meth:`load`.
    :ivar has_other_clients: whether the cluster receives transactions that the test does not record.
    :ivar closed: whether the cluster is TLS-only. False for tests of plaintext traffic.
    :ivar tolerates_stalls: whether the nodes use the long heartbeat timeout. False for exclusive tests of the default.
    """

    timeout = 120
    tolerates_stalls = True
    has_other_clients = False
    closed = True
    cluster: LocalCluster

    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ))  # vbcast stores --cert in the environment
        self.submissions: list[Submission] = []
        self._loads: list[Load] = []
        self._marks: dict[int, int] = {}

    def check_cluster(self) -> None:
        """Run the checks that must hold after every test."""
        self._wait_everywhere()
        logs = self.cluster.logs()
        self._check_logs_equal(logs)
        self._check_stores_equal()
        if not self.has_other_clients:
            self._check_answers(logs[min(logs)])
            self._check_versions(logs[min(logs)])
        self._check_for_defects()

    # --- a cluster ---

    def make(
        self, nodes: int = 3, host: str = "127.0.0.1", folder: str = "cluster", program: Path | None = None
    ) -> LocalCluster:
        """Configure a cluster without starting it. The cluster is checked and stopped when the test ends.

        :param program: the directory of another version of the package.
        """
        directory = Path(self.mktemp()).absolute() / folder
        self.cluster = ForkedCluster(directory, nodes, host=host, program=program, tls=self.closed)
        if self.tolerates_stalls:
            tolerate_stalls(self.cluster)
        self.addCleanup(self.cluster.stop)
        self.addCleanup(self.check_cluster)  # cleanups run in reverse order
        return self.cluster

    def run_with(self, words: Callable[[LocalNode], tuple[str, ...]], code: Path = ROOT) -> None:
        """Run the nodes with a custom command line.

        :param words: returns the interpreter's arguments for a node.
        :param code: the directory from which ``txvbcast`` is imported.
        """
        for k, node in self.cluster.nodes.items():
            facts = {name: getattr(node, name) for name in ("node_id", "config", "data_dir", "log", "api")}
            self.cluster.nodes[k] = ProgramNode(**facts, words=words(node), code=code)

    def start(self, nodes: int = 3, host: str = "127.0.0.1", folder: str = "cluster") -> LocalCluster:
        """Create and start a cluster, and wait until its lowest node is master."""
        cluster = self.make(nodes, host, folder)
        self.run_cluster()
        return cluster

    def run_cluster(self) -> None:
        """Start the nodes, wait until the lowest one is master, and call :meth:`mark_events`."""
        for node in self.cluster.nodes.values():
            node.start()
        self.wait_home()
        self.mark_events()

    def exchange(self, node: LocalNode) -> None:
        """Replace the running node that has the same ID with ``node``, and check that no other node's client fails."""
        node_id = node.node_id
        with self.load(*(self.cluster.nodes.keys() - {node_id})) as load:
            load.wait_committed(50)
            self.cluster[node_id].stop()
            self.cluster.nodes[node_id] = node
            self.restart(node_id)
            self.wait_home()
            load.wait_committed(50)
        self.assert_all_committed(load)

    def wait_until(self, what: str, condition: Callable[[], bool], timeout_s: float = WAIT_S) -> None:
        """Poll until ``condition`` holds.

        :raises TimeoutError: if it does not hold within ``timeout_s``.
        :raises ChildProcessError: if a node exits unexpectedly.
        """
        until_s = time.monotonic() + timeout_s
        while not condition():
            for node in self.cluster.nodes.values():
                if node.process is not None and node.process.poll() is not None:
                    raise ChildProcessError(f"node {node.node_id} exited unexpectedly; its log is {node.log}")
            if time.monotonic() > until_s:
                seen = {k: node.status() for k, node in self.cluster.nodes.items()}
                where = self.cluster.directory
                raise TimeoutError(f"timed out after {timeout_s:.0f} s: {what}; logs: {where}; status: {seen}")
            time.sleep(POLL_INTERVAL_S)

    def wait_home(self) -> None:
        """Wait until all nodes see every member as normal and the lowest node as master. A load may be running."""
        home = min(self.cluster.nodes)
        self.wait_until(f"all nodes are normal and node {home} is master", lambda: self._is_home(home))

    def _is_home(self, home: int) -> bool:
        return common_master(self.cluster.nodes.values()) == home

    # --- transactions ---

    def load(self, *node_ids: int, per_s: float = 40.0, make: Callable[[int], Submission] = put) -> Load:
        """Return a load on these nodes. Its responses are checked when the test ends."""
        load = load_on(self.cluster, [self.cluster[node_id] for node_id in node_ids], per_s, make)
        self._loads.append(load)
        return load

    def submit(self, submission: Submission) -> Submission:
        """Submit one transaction and wait for the response, which is checked when the test ends."""
        self.submissions.append(submission)
        submission.sent_s = time.monotonic()
        try:
            answer = self.cluster[submission.node_id].api.send(
                "POST", "/v1/tx", body=json.loads(submission.body()), wait_s=max(10.0, submission.timeout_s)
            )
            submission.kind, submission.facts = COMMITTED, answer.to_json()
        except CommandError as failed:
            submission.kind, submission.facts = failed.kind, failed.document
        submission.answered_s = time.monotonic()
        return submission

    def outcome(self, node_id: int, request_id: str) -> Place | None:
        """Return the log position that a node reports for a request ID, or None if the ID is unknown."""
        try:
            answer = self.cluster[node_id].api.get(f"/v1/tx/{request_id}").to_json()
        except CommandError as failed:
            self.assertEqual(failed.kind, "not-found")
            return None
        return answer["seq"], answer["index"]

    def assert_all_committed(self, load: Load) -> None:
        """Check that ``load`` submitted at least one transaction and that none failed."""
        self.assertEqual([str(each) for each in load.failed()], [])
        self.assertGreater(len(load.submissions), 0)

    # --- events ---

    def mark_events(self) -> None:
        """Make :meth:`events` ignore all events so far."""
        self._marks = {k: max((event["id"] for event in self._all_events(k)), default=0) for k in self.cluster.nodes}

    def _all_events(self, node_id: int) -> list[dict[str, Any]]:
        return list(self.cluster[node_id].api.events({"from": 0, "follow": 0}))

    def events(self, node_id: int, *kinds: str) -> list[dict[str, Any]]:
        """Return a node's events of these kinds, from its current incarnation and since :meth:`mark_events`."""
        mark = self._marks.get(node_id, 0)
        return [event for event in self._all_events(node_id) if event["kind"] in kinds and event["id"] > mark]

    def restart(self, node_id: int) -> None:
        """Start a node that has exited. :meth:`events` returns all events of the new incarnation."""
        self._marks.pop(node_id, None)
        self.cluster[node_id].start()

    # --- checks after every test ---

    def _wait_everywhere(self) -> None:
        """Wait until every node has stored and applied every entry."""

        def at_rest() -> bool:
            documents = [node.status() for node in self.cluster.nodes.values()]
            return is_settled(documents) and all(
                document is not None and document["everywhere"] == document["applied"] for document in documents
            )

        self.wait_until("the cluster is idle, with every entry on every disk", at_rest)

    def _check_logs_equal(self, logs: dict[int, list[Entry]]) -> None:
        first, *others = sorted(logs)
        self.assertEqual([entry.first for entry in logs[first]], [1, *(entry.seq + 1 for entry in logs[first][:-1])])
        for other in others:
            differing = [
                f"node {first} has {one}, node {other} has {two}"
                for one, two in zip(logs[first], logs[other], strict=False)
                if one != two
            ]
            self.assertEqual(differing[:3], [])
            self.assertEqual(len(logs[other]), len(logs[first]), f"entries of nodes {other} and {first}")

    def _check_answers(self, log: Sequence[Entry]) -> None:
        """Check every client response against the log."""
        places: dict[str | None, list[Place]] = defaultdict(list)
        for logged in live_transactions(log):
            places[logged.request_id].append(logged.place)
        asked: dict[str, list[Submission]] = defaultdict(list)
        for submission in [*self.submissions, *(each for load in self._loads for each in load.submissions)]:
            asked[submission.request_id].append(submission)
        wrong = [
            f"{submission}; the log has it at {places[request_id]}"
            for request_id, submissions in asked.items()
            for submission in submissions
            if not _matches_log(submission, places[request_id], len(submissions))
        ]
        self.assertEqual(wrong[:5], [], f"{len(wrong)} responses contradict the log")
        self.assertEqual([each for each in places if each not in asked], [], "transactions that no client submitted")

    def _keys(self, node_id: int) -> list[dict[str, Any]]:
        """Return the contents of a node's key-value store."""
        return (
            self.cluster[node_id].api.get("/v1/kv", {"prefix": "", "consistency": "local"}, WAIT_S).to_json()["items"]
        )

    def _check_stores_equal(self) -> None:
        first, *others = sorted(self.cluster.nodes)
        for other in others:
            self.assertEqual(self._keys(other), self._keys(first), f"key-value stores of nodes {other} and {first}")

    def _check_versions(self, log: Sequence[Entry]) -> None:
        """Check that each key's version is the seq of the first log entry that contains its transaction."""
        firsts: dict[str, int] = {}
        for logged in live_transactions(log):
            if logged.rm == "kv" and logged.request_id is not None:
                firsts.setdefault(logged.request_id, logged.place[0])
        self.assertEqual({item["key"]: item["version"] for item in self._keys(min(self.cluster.nodes))}, firsts)

    def _check_for_defects(self) -> None:
        """Check that no node has logged an unexpected error."""
        lines = [
            f"node {k}: {line}"
            for k, node in self.cluster.nodes.items()
            for line in node.log.read_text(errors="replace").splitlines()
            if any(word in line for word in _DEFECTS)
        ]
        self.assertEqual(lines, [])


def _matches_log(submission: Submission, places: list[Place], attempts: int) -> bool:
    """Return whether a response agrees with the positions of its transaction in the log.

    A transaction can be in the log twice if the client retried it, or if an inactive node lost the link to the node
    that forwards for it. Only the first position takes effect, and every response must report that one. The key
    versions show that the duplicates had no effect.
    """
    if submission.kind == COMMITTED:
        return bool(places) and submission.place == places[0]
    if submission.kind == UNKNOWN:
        return True
    if submission.kind == UNREACHABLE or attempts == 1:
        return not places
    return len(places) < attempts
