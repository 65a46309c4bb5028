"""A cluster in memory takes the steps of ``docs/design/tour.md``, and the package's docstring names real files."""

import re
import sys
from typing import NamedTuple

from twisted.trial import unittest

import txvbcast
from tests import ROOT
from tests.docs.pages import DOCS, code, rows
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.replica import Replica
from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.driver import Driver
from txvbcast.testing import MemoryCluster
from txvbcast.wire.kv import put_payload

PACKAGE = ROOT / "txvbcast"
TOUR = (DOCS / "design/tour.md").read_text()
#: The virtual time after which the test stops waiting for the handback.
HANDBACK_MAX_S = 60


class Call(NamedTuple):
    """A call of a function, and the message if it sends one. ``node`` is None for a call from outside any driver."""

    node: int | None
    function: str
    file: str
    message: str


def node_of(frame):
    while frame is not None:
        if frame.f_code is Driver._step.__code__:
            return frame.f_locals["self"].replica.context.me
        frame = frame.f_back
    return None


def calls_during(action):
    calls = []

    def record(frame, event, _):
        called = frame.f_code
        if event == "call" and called.co_filename.startswith(str(PACKAGE)):
            sent = frame.f_locals["message"] if called is ReplicaContext.send.__code__ else None
            calls.append(Call(node_of(frame), called.co_qualname, called.co_filename, type(sent).__name__.upper()))

    earlier = sys.getprofile()
    sys.setprofile(record)
    try:
        action()
    finally:
        sys.setprofile(earlier)
    return calls


def first_step_not_taken(steps, calls):
    """Return the first row whose nodes do not call its function after the row before it, and then send its message."""
    start = 0
    for step in steps:
        nodes, _, function, file, message = (cell.strip("`") for cell in step)
        positions = []
        for node in (1, 2, 3) if nodes == "all" else map(int, nodes.split(",")):
            own = [(at, call) for at, call in enumerate(calls[start:], start) if call.node in (node, None)]
            at = next((at for at, call in own if (call.function, call.file) == (function, str(PACKAGE / file))), None)
            if at is None or (message and not any(call.message == message for later, call in own if later > at)):
                return step
            positions.append(at)
        start = min(positions) + 1
    return None


class TourTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.cluster = MemoryCluster(KeyValueManager)

    def commit(self):
        self.cluster.submit(put_payload("key", "value"), "2pc", node=2)

    def pause(self):
        self.cluster.pause(1, announce=True)
        self.cluster.partition(1)  # or the network would deliver the entry when the node resumes
        self.commit()
        self.cluster.advance(1)
        self.cluster.recover()
        for _ in range(HANDBACK_MAX_S):
            if self.cluster.master == 1:
                break
            self.cluster.advance(1)

    def test_two_phase_commit_takes_the_listed_steps(self):
        self.assertIsNone(first_step_not_taken(rows(TOUR, "## A two-phase commit"), calls_during(self.commit)))

    def test_announced_pause_takes_the_listed_steps(self):
        self.assertIsNone(first_step_not_taken(rows(TOUR, "## An announced pause"), calls_during(self.pause)))

    def test_wrong_order_node_file_or_message_is_noticed(self):
        calls = calls_during(self.commit)
        steps = rows(TOUR, "## A two-phase commit")
        self.assertIsNotNone(first_step_not_taken(steps[::-1], calls))
        (decision,) = (step for step in steps if step[-1] == "DECIDE")
        for column, wrong in ((0, "3"), (3, "`core/replica.py`"), (4, "HANDOFF")):
            step = [*decision[:column], wrong, *decision[column + 1 :]]
            self.assertEqual(first_step_not_taken([step], calls), step)

    def test_handler_tables_exist(self):
        names = [name.split(".") for name in code(TOUR) if name.endswith("_handlers")]
        classes = {"Driver": Driver, "Replica": Replica}
        self.assertEqual([hasattr(classes[owner], method) for owner, method in names], [True] * 3)


class PackageDocstringTests(unittest.SynchronousTestCase):
    def test_every_path_exists(self):
        paths = re.findall(r"``([\w/]+(?:/|\.py|\.md))``", txvbcast.__doc__)
        self.assertIn("tap.py", paths)
        self.assertEqual([path for path in paths if not ((PACKAGE / path).exists() or (ROOT / path).exists())], [])
