"""A node cannot listen for peers at an IPv6 link-local address, and says so before anything is written."""

from twisted.internet.defer import succeed

from tests.net.samples import NetCase, config, members
from txvbcast.config import Address, MemberConfig
from txvbcast.config.validation import problems
from txvbcast.deploy.init_files import NodeSpec
from txvbcast.errors import ConfigError
from txvbcast.net import listening


def rejected_keys(host, listen=None):
    made = config(1, (MemberConfig(1, "n1", Address(host, 8410)),), listen)
    return [each.path for each in problems(made) if "link-local" in each.text]


class LinkLocalTests(NetCase):
    def test_configuration_and_new_node_are_rejected(self):
        for host in ("fe80::1%eth0", "FE80::1"):
            self.assertEqual(rejected_keys(host), ["listen.peer"])
            self.assertIn("link-local", str(self.assertRaises(ConfigError, NodeSpec, 1, host, 8400)))
            self.assertRaises(ConfigError, NodeSpec, 1, "alpha", 8400, listen=host)

    def test_addresses_with_which_a_node_starts_are_accepted(self):
        self.assertEqual(rejected_keys("fe80::1%eth0", Address("::", 8410)), [])
        self.assertEqual(rejected_keys("169.254.1.1"), [])
        self.assertEqual(NodeSpec(1, "fe80::1%eth0", 8400, listen="::").listen_address(0), "[::]:8410")

    async def test_host_name_with_such_an_address_is_rejected_at_startup(self):
        self.patch(listening, "resolve", lambda *_: succeed(("fe80::1",)))
        with self.assertRaisesRegex(ConfigError, "listen.peer: .* fe80::1 is an IPv6 link-local address"):
            await self.network(config(1, members(1, "localhost")))
