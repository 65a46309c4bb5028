"""A Hello is compared with the disks' reports from before its connection was opened."""

from tests.net.samples import PAIR, MemoryCase, NetCase, config, hello, members, reactor
from txvbcast.wire.codec import encode_frame


class AcceptingTests(MemoryCase):
    def test_link_has_the_reports_from_when_it_was_accepted(self) -> None:
        self.notes.known["disk2"] = "before"
        accepted, _ = self.connect()
        self.notes.known["disk2"] = "after"
        accepted.dataReceived(encode_frame(hello(2, PAIR)))
        self.assertEqual(self.notes.known_at_link, [{"disk2": "before"}])


class DiallingTests(NetCase):
    async def test_each_redial_takes_the_reports_before_it_connects(self) -> None:
        listed = members(2)
        await self.network(config(1, listed))
        network, notes = await self.network(config(2, listed))
        await self.until(lambda: notes.ups(1) == 1)
        connect = reactor.connectTCP

        def connect_between_reports(*args: object, **options: object) -> object:
            notes.known["disk1"] = f"before redial {notes.ups(1)}"
            connector = connect(*args, **options)
            notes.known["disk1"] = "while connecting"
            return connector

        self.patch(reactor, "connectTCP", connect_between_reports)
        for redial in (1, 2, 3):
            for link in tuple(network._links._open):
                link.transport.abortConnection()
            await self.until(lambda redial=redial: notes.ups(1) > redial)
            self.assertEqual(notes.known_at_link[redial], {"disk1": f"before redial {redial}"})
