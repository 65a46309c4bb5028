"""Tests of when the master serves a linearizable read without a quorum check."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.trial import unittest

from txvbcast.core import inputs
from txvbcast.core.context import TURN
from txvbcast.core.effects import Send
from txvbcast.sim.world import World
from txvbcast.wire.messages import QuorumCheck, Read, ReadAt


class ConfirmingReadTests(unittest.SynchronousTestCase):
    """Node 2 asks the master, node 1."""

    def start(self, nodes: int) -> Read:
        """Settle a cluster, and return the request that node 2 sends for a read."""
        self.world = World(1, nodes)
        self.world.run_until(self.world.quiet, 30.0, "everything is settled")
        self.step(2, inputs.ReadRequested(1, 5.0))
        [request] = [each for each in self.step(2, inputs.TimerFired(TURN)) if isinstance(each, Read)]
        return request

    def step(self, node_id: int, event: inputs.Input) -> list[Any]:
        """Pass an input to a replica, and return the messages that it sends over its links."""
        replica = self.world.nodes[node_id].driver.replica
        return [each.message for each in replica.step(replica.context.now_s, event) if isinstance(each, Send)]

    def responses(self, request: Read) -> set[type]:
        return {type(each) for each in self.step(1, inputs.Received(2, request))}

    def test_request_and_master_are_a_quorum_of_three(self) -> None:
        self.assertEqual(self.responses(self.start(3)), {ReadAt})

    def test_five_nodes_need_a_check(self) -> None:
        self.assertEqual(self.responses(self.start(5)), {QuorumCheck})

    def test_request_without_the_epoch_or_the_registered_disk_confirms_nothing(self) -> None:
        request = self.start(3)
        for fields in ({"epoch": msgspec.UNSET}, {"epoch": request.epoch + 1}, {"disk_id": "new-other"}):
            self.assertNotIn(ReadAt, self.responses(msgspec.structs.replace(request, **fields)), fields)

    def test_master_that_was_paused_first_confirms_its_quorum(self) -> None:
        request = self.start(3)
        self.step(1, inputs.PauseSeen(0.1, "a test", False))
        self.assertNotIn(ReadAt, self.responses(request))
