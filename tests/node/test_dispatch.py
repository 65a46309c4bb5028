"""Every peer message has a handler: in the link, in the driver or in the replica."""

from tests.net.samples import MemoryCase
from tests.simulation.world import World
from tests.wire.samples import TYPICAL
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import OPCODES, Hello, HelloRefused, StartTls


class DispatchTests(MemoryCase):
    def test_every_message_is_handled_by_the_link_the_driver_or_the_replica(self):
        world = World(1, 3)
        world.run_until(world.quiet, 10.0, "the cluster has a master")
        driver, handled = world.nodes[1].driver, []

        def record(peer, message):
            handled.append(message)

        # The samples do not fit the cluster's state, so only the routing is real.
        driver.peers.on_drain_message = record
        driver.replica._on_message = dict.fromkeys(driver.replica._on_message, record)
        unhandled = set()
        for start, kind in enumerate(OPCODES.values()):
            message = TYPICAL[kind.__name__]
            link, _ = self.up(2, start)
            self.notes.got.clear()
            link.dataReceived(encode_frame(message))
            if self.notes.got:
                driver.peers.received(2, message)
                self.assertEqual(handled[-1:], [message], f"{kind.__name__} has no handler")
            elif link.is_closing():
                unhandled.add(kind)
            self.lose(link)
        self.assertEqual(unhandled, {Hello, StartTls, HelloRefused}, "only these end an established link")
