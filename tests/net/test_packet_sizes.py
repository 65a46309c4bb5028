"""The packets between a cluster's hosts fit a tunnel, even if the other end sets no limit, as in older versions."""

import socket
from contextlib import closing

from msgspec import UNSET
from msgspec.structs import astuple, replace
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.net.samples import LOOPBACK, NetCase, config, free_port, members
from tests.net.test_tls import own
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection.signer import AnonymousApi
from txvbcast.config import Address
from txvbcast.security.sealing import OVERHEAD_BYTES
from txvbcast.wire import messages as wire
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.limits import DATAGRAM_FILL_BYTES, DETAIL_CHARS_MAX, NODE_ID_MAX

MTU, IPV6_HEADER, TCP_HEADER, UDP_HEADER = 1280, 40, 20, 8


class SegmentTests(NetCase):
    def assert_fit(self, *handles):
        for handle in handles:
            self.assertLessEqual(
                handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), MTU - IPV6_HEADER - TCP_HEADER
            )

    async def assert_both_ends_fit(self, network, other):
        def own_end():
            return [each for each in network._links._open if each.transport.getHost() == other.tcp.getPeer()]

        await self.until(own_end)
        self.assert_fit(other.tcp.getHandle(), own_end()[0].transport.getHandle())

    async def test_accepted_connection_is_limited_in_both_directions(self):
        network, _, address, _ = await self.node()
        await self.assert_both_ends_fit(network, await self.dial(address))

    async def test_dialled_connection_is_limited_in_both_directions(self):
        for host in (LOOPBACK, "localhost"):
            listed = members(2, host)
            accepted = self.accept(Address(LOOPBACK, listed[0].peer.port))
            network, _ = await self.network(config(2, listed))
            await self.until(accepted.__len__)
            await self.assert_both_ends_fit(network, accepted[0])

    def listen(self):
        address = Address(LOOPBACK, free_port())
        server = self.enterContext(socket.create_server((address.host, address.port)))
        server.settimeout(self.timeout)
        return server, address

    def test_connection_of_a_command_is_limited_in_both_directions(self):
        server, address = self.listen()
        for checks_owner in (False, True):
            api = Api(f"http://{address}", checks_owner=checks_owner)
            with closing(api.connect(self.timeout)) as connection, server.accept()[0] as accepted:
                self.assert_fit(connection.sock, accepted)

    async def test_tls_connection_to_the_signer_is_limited(self):
        server, address = self.listen()
        connecting = deferToThread(AnonymousApi(str(address), own(1).authorities).connect, self.timeout)
        with (await deferToThread(server.accept))[0] as accepted:
            self.assert_fit(accepted)
        await self.assertFailure(connecting, CommandError)


class DatagramTests(unittest.TestCase):
    """Every number has its largest value."""

    most = wire.INT64_MAX
    checksum = wire.SnapshotChecksum(most, most, 2**32 - 1, most, (2**32 - 1, most))

    def assert_fits(self, message):
        self.assertNotIn(UNSET, astuple(message), "give each field its largest value")
        if hasattr(message, "plain"):
            message = replace(message, plain=UNSET)  # it is added only as far as it fits, and is never empty
        self.assertLessEqual(len(encode_datagram(1, "c", message)) + OVERHEAD_BYTES + UDP_HEADER + IPV6_HEADER, MTU)

    def test_heartbeat_of_seven_members_fits(self):
        most, ids = self.most, (NODE_ID_MAX,) * 7
        groups = tuple(wire.ChecksumGroup(self.checksum, (k,)) for k in ids)
        lags = tuple(wire.Lag(k, most) for k in ids)
        fields = *[most] * 5, wire.Standing.CATCHING_UP, most, most, "x" * 16, True
        self.assert_fits(
            wire.Heartbeat(*fields, self.checksum, groups, most, lags, most, True, ids, (), most, True, ())
        )

    def test_heartbeat_reply_fits(self):
        most = self.most
        fields = *[most] * 5, wire.Standing.CATCHING_UP, most, "x" * 200, self.checksum, self.checksum
        self.assert_fits(wire.HeartbeatReply(*fields, True, most, True, most, most, most, most, (), ()))

    def test_datagram_that_is_filled_with_optional_content_fits(self):
        self.assertLessEqual(DATAGRAM_FILL_BYTES + OVERHEAD_BYTES + UDP_HEADER + IPV6_HEADER, MTU)

    def test_announcement_fits(self):
        most, text = self.most, "x" * DETAIL_CHARS_MAX
        fields = NODE_ID_MAX, most, most, most, text, most, most, most, text
        self.assert_fits(wire.Inactive(*fields, wire.AbsenceTraits(True, True), True, text, most, text))
