"""Tests of the configuration file: which files are accepted, and the errors for the others."""

import codecs
import re
from pathlib import Path
from typing import Any

import attrs
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.config import (
    DEFAULT_RESOURCE_MANAGERS,
    HEARTBEAT_PRESETS,
    Address,
    Config,
    HeartbeatConfig,
    HookConfig,
    InactivityConfig,
    LimitsConfig,
    LogConfig,
    MasterConfig,
    PluginConfig,
    QueueConfig,
    QuorumConfig,
    ResponseTimeoutConfig,
    SecurityConfig,
    validation,
)
from txvbcast.config.addresses import parse_address, reached_by
from txvbcast.config.file import FILE_BYTES_MAX, load, parse
from txvbcast.config.schema import DEPTH_MAX, PROBLEMS_LISTED_MAX
from txvbcast.config.settings import FLIGHT_BYTES_MAX
from txvbcast.config.units import format_duration, format_size, parse_duration, parse_size
from txvbcast.errors import ConfigError
from txvbcast.wire.limits import FRAME_BYTES_MAX

LEAST = """\
cluster: {name: rack, id: 6f1e}
node: {id: 1}
listen:
  peer: 127.0.0.1:8410
  client: 127.0.0.1:8411
  http: 127.0.0.1:8412
members:
  - {id: 1, name: node1, peer: 127.0.0.1:8410}
  - {id: 2, name: node2, peer: 127.0.0.1:8420}
  - {id: 3, name: node3, peer: 127.0.0.1:8430}
data_dir: node1
insecure: true
"""

FULL = """\
cluster:
  name: "rack 7"
  id: 6f1e
node:
  id: 2
  name: second
  vms: [web, db]
listen:
  peer: "[::1]:8420"
  client: 0.0.0.0:8421
  http: localhost:8422
members:
  - id: 1
    name: first
    peer: first.example.org:8410
  - id: 2
    name: second
    peer: "[2001:db8::2]:8420"
data_dir: /var/lib/vbcast
insecure: true
security: {ca: ca.pem, cert: /etc/ssl/node2.pem, key: keys/node2.pem}
heartbeat: {preset: wan, interval: 250ms}
response_timeout: {normal: 2s, inactive: 10ms}
inactivity: {margin: 2, max: 2h, at_once: 2}
quorum: {planned_floor: 2, last_man_standing: yes}
master: {handback: false, handback_delay: 0s}
queue: {max_bytes: 64MiB, max_age: 1.5h}
state_every: 32MiB
resource_managers:
  - name: orders
    plugin: ledger
    options: {path: x, depth: 3, ratio: 0.5, strict: true, none: null, list: [1, {a: b}]}
adapters: [{plugin: qmp, kinds: [freeze], options: {socket: 'unix:/run/qmp'}}]
hooks: [{event: [node_inactive, node_normal], member: self, command: [bin/pause, "5"], timeout: 1m}]
estimates: {migrate_out: 5s, freeze: 250ms}
log: {level: debug, file: log/own, format: json, levels: {core: debug, net: warn}}
limits: {pending: 5, pending_bytes: 1MiB, wait: 40ms, payload: 64KiB, flight_bytes: 65536, flights: 2, clients: 9}
"""

HTTP = "http: 127.0.0.1:8412"
PEER3 = "peer: 127.0.0.1:8430"


def added(line: str) -> str:
    """Return LEAST with ``line`` appended as line 13."""
    return f"{LEAST}{line}\n"


def hook(keys: str) -> str:
    """Return LEAST with one hook on line 13."""
    return added(f"hooks: [{{{keys}, command: [a]}}]")


def changed(old: str, new: str) -> str:
    """Return LEAST with the first occurrence of ``old`` replaced."""
    if old not in LEAST:
        raise ValueError(f"{old!r} is not there to be replaced")
    return LEAST.replace(old, new, 1)


class PermitTests(unittest.TestCase):
    def permit(self, value: str) -> Path | None:
        return parse(changed("cluster: {", f"cluster: {{bootstrap_permit: {value}, "), "/etc/n.yaml").bootstrap_permit

    def test_file_without_the_key_needs_a_permit_in_its_data_directory(self) -> None:
        self.assertEqual(parse(LEAST, "/etc/n.yaml").bootstrap_permit, Path("/etc/node1/bootstrap-permit"))

    def test_path_is_relative_to_the_file(self) -> None:
        self.assertEqual(self.permit("permit"), Path("/etc/permit"))

    def test_false_opts_out_even_if_a_template_has_quoted_it(self) -> None:
        self.assertEqual([self.permit(value) for value in ("false", "False", "no", '"false"')], [None] * 4)

    def test_other_values_are_rejected(self) -> None:
        for value in ("true", '"true"', "0", "null", '""', "[]"):
            with self.assertRaisesRegex(ConfigError, "bootstrap_permit: expected false, or the path of a file"):
                self.permit(value)

    def test_configuration_that_is_built_in_python_needs_none(self) -> None:
        read = parse(LEAST, "/etc/n.yaml")
        built = Config(
            read.cluster_id, read.cluster_name, read.node_name, (), read.listen, read.data_dir, read.protocol
        )
        self.assertIsNone(built.bootstrap_permit)


class AcceptedTests(unittest.TestCase):
    def test_minimal_file_gets_the_defaults(self) -> None:
        config = parse(LEAST, "conf/node.yaml")
        self.assertEqual((config.node_id, config.node_name, config.cluster_name), (1, "node1", "rack"))
        self.assertEqual([member.id for member in config.members], [1, 2, 3])
        self.assertEqual(config.listen.http, Address("127.0.0.1", 8412))
        self.assertEqual(config.data_dir, Path("conf/node1").absolute())
        self.assertEqual(config.resource_managers, DEFAULT_RESOURCE_MANAGERS)
        self.assertEqual(config.protocol.heartbeat, HeartbeatConfig(interval_s=0.05, timeout_s=0.4))
        self.assertEqual((config.queue, config.adapters, config.vms), (QueueConfig(), (), ()))
        self.assertTrue(config.insecure)

    def test_every_key_of_a_full_file_is_read(self) -> None:
        config = parse(FULL, "/etc/vbcast/node.yaml")
        protocol = config.protocol
        self.assertEqual((config.node_id, config.node_name, config.vms), (2, "second", ("web", "db")))
        self.assertEqual((config.cluster_id, config.cluster_name), ("6f1e", "rack 7"))
        self.assertEqual(config.listen.peer, Address("::1", 8420))
        self.assertEqual(config.members[1].peer, Address("2001:db8::2", 8420))
        self.assertEqual(config.data_dir, Path("/var/lib/vbcast"))
        self.assertEqual(protocol.heartbeat, HeartbeatConfig(interval_s=0.25, timeout_s=5.0))
        self.assertEqual(protocol.response_timeout, ResponseTimeoutConfig(normal_s=2.0, inactive_s=0.01))
        self.assertEqual(protocol.inactivity, InactivityConfig(margin=2.0, max_s=7200.0, at_once=2))
        self.assertEqual(protocol.quorum, QuorumConfig(planned_floor=2, last_man_standing=True))
        self.assertEqual(protocol.master, MasterConfig(handback=False, handback_delay_s=0.0))
        limits = LimitsConfig(
            pending=5,
            pending_bytes=1 << 20,
            wait_s=0.04,
            payload=65536,
            flight_bytes=65536,
            flights=2,
            clients=9,
        )
        self.assertEqual(protocol.limits, limits)
        self.assertEqual(protocol.estimates_s, {"migrate_out": 5.0, "freeze": 0.25})
        self.assertEqual(config.queue, QueueConfig(max_bytes=64 << 20, max_age_s=5400.0))
        self.assertEqual(protocol.state_bytes, 32 << 20)
        folder = Path("/etc/vbcast")
        files = SecurityConfig(folder / "ca.pem", Path("/etc/ssl/node2.pem"), folder / "keys/node2.pem")
        self.assertEqual((config.insecure, config.security), (True, files))
        self.assertEqual(
            config.log, LogConfig("debug", Path("/etc/vbcast/log/own"), {"core": "debug", "net": "warn"}, "json")
        )
        options = {"path": "x", "depth": 3, "ratio": 0.5, "none": None, "list": [1, {"a": "b"}]}
        self.assertEqual(config.resource_managers[0].name, "orders")
        self.assertEqual(config.resource_managers[0].plugin, "ledger")
        self.assertEqual(config.adapters, (PluginConfig("qmp", "qmp", {"socket": "unix:/run/qmp"}, ("freeze",)),))
        self.assertEqual({**options, "strict": True}, {**config.resource_managers[0].options})
        events = ("node_inactive", "node_normal")
        self.assertEqual(config.hooks, (HookConfig(events, ("bin/pause", "5"), 60.0, 2, Path("/etc/vbcast")),))

    def test_hook_matches_one_or_all_events_and_one_or_all_members(self) -> None:
        text = "hooks: [{event: '*', command: [a]}, {event: node_failed, member: 3, command: [b, ' c ']}]\n"
        one, other = parse(LEAST + text, "/x/node.yaml").hooks
        self.assertEqual(one, HookConfig(("*",), ("a",), 30.0, None, Path("/x")))
        self.assertEqual(other, HookConfig(("node_failed",), ("b", " c "), 30.0, 3, Path("/x")))

    def test_overlong_path_is_accepted(self) -> None:
        """The file system decides whether a name is too long, when the node starts."""
        text = LEAST.replace("data_dir: node1", f"data_dir: /var/{'x' * 400}")
        self.assertEqual(len(parse(text, "node.yaml").data_dir.name), 400)

    def test_state_every_is_an_alias_of_snapshot_every(self) -> None:
        for key in ("snapshot_every", "state_every"):
            self.assertEqual(parse(added(f"{key}: 1MiB"), "node.yaml").protocol.state_bytes, 1 << 20)

    def test_log_section_that_earlier_releases_generated_may_be_uncommented(self) -> None:
        text = added("log: {level: warn, levels: {}, format: text, former_names: false}")
        self.assertEqual(parse(text, "n.yaml").log.level, "warn")

    def test_heartbeat_presets_are_applied(self) -> None:
        for preset, expected in HEARTBEAT_PRESETS.items():
            config = parse(f"{LEAST}heartbeat: {{preset: {preset}}}\n", "node.yaml")
            self.assertEqual(config.protocol.heartbeat, expected)

    def test_timeout_of_exactly_three_intervals_is_accepted(self) -> None:
        config = parse(f"{LEAST}heartbeat: {{interval: 100ms, timeout: 300ms}}\n", "node.yaml")
        self.assertEqual(config.protocol.heartbeat.timeout_s, 0.3)

    def test_default_timeout_is_at_least_four_intervals(self) -> None:
        for interval, timeout_s in (("100ms", 0.4), ("200ms", 0.8)):
            config = parse(f"{LEAST}heartbeat: {{interval: {interval}}}\n", "node.yaml")
            self.assertEqual(config.protocol.heartbeat.timeout_s, timeout_s)

    def test_default_payload_limit_is_capped_at_flight_bytes(self) -> None:
        for text, payload in (("1MiB", 1 << 20), ("4MiB", 2 << 20)):
            config = parse(f"{LEAST}limits: {{flight_bytes: {text}}}\n", "node.yaml")
            self.assertEqual(config.protocol.limits.payload, payload)

    def test_empty_resource_manager_list_is_kept(self) -> None:
        self.assertEqual(parse(f"{LEAST}resource_managers: []\n", "node.yaml").resource_managers, ())

    def test_bom_and_crlf_are_accepted(self) -> None:
        path = Path(self.mktemp())
        path.write_bytes(b"\xef\xbb\xbf" + LEAST.replace("\n", "\r\n").encode())
        self.assertEqual(load(path), parse(LEAST, str(path)))

    def test_path_may_be_a_string(self) -> None:
        path = Path(self.mktemp())
        path.write_text(LEAST)
        self.assertEqual(load(str(path)).file, path.absolute())

    def test_directory_name_may_contain_a_space(self) -> None:
        folder = Path(self.mktemp()) / "my cluster"
        folder.mkdir(parents=True)
        (folder / "node.yaml").write_text(LEAST)
        self.assertEqual(load(folder / "node.yaml").data_dir, folder.absolute() / "node1")


# Each invalid file, with the line that its error should name (or None) and a part of the expected message.
REFUSED: dict[str, tuple[str, int | None, str]] = {
    # keys
    "unknown key": (added("heartbeats: {}"), 13, "heartbeats: unknown key, did you mean 'heartbeat'?"),
    "unknown key, unlike any": (added("zzz: {}"), 13, "zzz: unknown key: expected one of cluster, node, listen"),
    "unknown inner key": (changed("{id: 1}", "{id: 1, vm: []}"), 2, "node.vm: unknown key, did you mean 'vms'?"),
    "unknown member key": (changed("id: 2", "id: 2, names: a"), 9, "members[1].names: unknown key, did you mean"),
    "former logger names": (added("log: {former_names: true}"), 13, "log.former_names: the logger names of version"),
    "key of a section": (added("timeout: 5s"), 13, "timeout: unknown key here: move it to 'heartbeat'"),
    "key of some sections": (added("peer: a:1"), 13, "peer: unknown key here: move it to 'listen' or 'members'"),
    "key of the top level": (changed("{id: 1}", "{id: 1, data_dir: x}"), 2, "move it to the top level, without"),
    "missing key": (changed("data_dir: node1\n", ""), 1, "the key 'data_dir' is missing: expected the path of a"),
    "missing inner key": (changed("  http: 127.0.0.1:8412\n", ""), 3, "listen: the key 'http' is missing: expected"),
    "missing member key": (
        changed("name: node3, ", ""),
        10,
        "members[2]: the key 'name' is missing: expected a string",
    ),
    "duplicate key": (added("insecure: true"), 13, "insecure: is given twice, first on line 12"),
    "duplicate inner key": (changed("  http:", "  peer: a:1\n  http:"), 6, "listen.peer: is given twice, first on"),
    "key that is a number": (added("7: x"), 13, "a key must be a string, got the number '7'"),
    "key that is a list": (added("[a]: x"), 13, "a key must be a string, got a list"),
    "merge key": (added("<<: {a: b}"), 13, "a key must be a string, got a value of the type merge"),
    # types
    "text for a number": (changed("{id: 1}", "{id: one}"), 2, "node.id: expected a whole number, got the string 'one'"),
    "quoted number": (
        changed("{id: 1}", '{id: "1"}'),
        2,
        "expected a whole number, got the string '1': remove the quo",
    ),
    "fraction": (changed("{id: 1}", "{id: 1.5}"), 2, "node.id: expected a whole number, got the number '1.5'"),
    "octal": (changed("{id: 1}", "{id: 010}"), 2, "node.id: expected a whole number in plain digits, got '010'"),
    "endless number": (changed("{id: 1}", "{id: " + "9" * 5000 + "}"), 2, "expected a whole number in plain digits"),
    "number for a text": (changed("name: rack", "name: 7"), 1, "cluster.name: expected a string, got the number '7':"),
    "truth for a text": (changed("name: rack", "name: no"), 1, 'got the boolean \'no\': quote it, as in'),
    "date for a text": (changed("name: rack", "name: 2026-01-01"), 1, "expected a string, got the date '2026-01-01'"),
    "nothing for a text": (changed("name: rack", "name: "), 1, "cluster.name: expected a string, got nothing"),
    "list for a text": (changed("name: rack", "name: [a]"), 1, "cluster.name: expected a string, got a list"),
    "number tag on a mapping": (changed("name: rack", "name: !!int {a: b}"), 1, "expected a string, got a mapping"),
    "unknown tag": (changed("name: rack", "name: !python/x y"), 1, "got a value of the type !python/x, 'y'"),
    "NUL in a text": (changed("name: rack", 'name: "a\\0b"'), 1, "cluster.name: expected a string without NUL or"),
    "surrogate in a text": (
        changed("name: rack", 'name: "\\uD800"'),
        1,
        "cluster.name: expected a string without NUL or",
    ),
    "text for a truth value": (changed("insecure: true", 'insecure: "true"'), 12, "expected true or false, got the"),
    "wrong truth value": (changed("insecure: true", "insecure: !!bool maybe"), 12, "expected true or false, got"),
    "text for a mapping": (added("heartbeat: 5s"), 13, "heartbeat: expected a mapping with the keys preset, interval"),
    "nothing for a mapping": (added("heartbeat:"), 13, "heartbeat: expected a mapping with the keys preset"),
    "mapping for a list": (added("adapters: {}"), 13, "adapters: expected a list, each item a mapping with the keys"),
    "text for a member": (changed("- {id: 2, name: node2, peer: 127.0.0.1:8420}", "- node2"), 9, "members[1]:"),
    "number for a factor": (added("inactivity: {margin: .inf}"), 13, "inactivity.margin: expected a number such as"),
    # durations and sizes
    "duration without a unit": (added("heartbeat: {timeout: 5}"), 13, "heartbeat.timeout: '5' has no unit: write 5s"),
    "duration in base 60": (added("heartbeat: {timeout: 1:30}"), 13, "heartbeat.timeout: expected a duration with its"),
    "negative duration": (added("heartbeat: {timeout: -5s}"), 13, "heartbeat.timeout: '-5s' is negative"),
    "duration in days": (added("queue: {max_age: 2d}"), 13, "queue.max_age: '2d' has the unknown unit 'd': expected"),
    "endless duration": (added("queue: {max_age: 9999h}"), 13, "queue.max_age: '9999h' is longer than a year"),
    "list for a duration": (added("queue: {max_age: []}"), 13, "queue.max_age: expected a duration with its unit,"),
    "decimal size": (added("queue: {max_bytes: 5MB}"), 13, "queue.max_bytes: '5MB' has the unknown unit 'MB': write"),
    "unknown size": (added("queue: {max_bytes: 5x}"), 13, "'5x' has the unknown unit 'x': expected a size, such as"),
    "states all the time": (added("state_every: 0"), 13, "state_every: expected at least 1, got 0"),
    "half a byte": (added("queue: {max_bytes: 1.5}"), 13, "queue.max_bytes: '1.5' is not a whole number of bytes"),
    "negative size": (added("queue: {max_bytes: -1}"), 13, "queue.max_bytes: '-1' is negative"),
    "endless size": (added("queue: {max_bytes: 5000TiB}"), 13, "queue.max_bytes: '5000TiB' is more than 1024TiB"),
    # addresses
    "no port": (changed(HTTP, "http: localhost"), 6, "listen.http: expected HOST:PORT, such as 192.0.2.1"),
    "only a port": (changed(HTTP, "http: 8412"), 6, "listen.http: expected HOST:PORT, such as 192.0.2.1"),
    "empty host": (changed(HTTP, 'http: ":8412"'), 6, "listen.http: the host is missing before the port"),
    "port 0": (changed(HTTP, "http: a:0"), 6, "listen.http: expected a port from 1 to 65535, got 0"),
    "port too high": (changed(HTTP, "http: a:65536"), 6, "listen.http: expected a port from 1 to 65535"),
    "port in words": (changed(HTTP, "http: a:b"), 6, "listen.http: the port in 'a:b' is not a number"),
    "bare IPv6": (changed(HTTP, 'http: "::1:8412"'), 6, "listen.http: an IPv6 address must be in br"),
    "too many ports": (changed(HTTP, "http: 192.0.2.1:8412:80"), 6, "listen.http: expected HOST:PORT, such as"),
    "IPv6 without a port": (changed(HTTP, 'http: "[::1]"'), 6, "listen.http: expected HOST:PORT, such as"),
    "endpoint of Twisted": (
        changed(HTTP, "http: tcp:8412:interface=192.0.2.1"),
        6,
        "expected HOST:PORT without a scheme, got 'tcp:8412:interface=192.0.2.1'",
    ),
    "URL with a path": (changed(HTTP, "http: http://x:8412/v1/status"), 6, "/v1/status': write x:8412"),
    "star for a host": (changed(HTTP, 'http: "*:8412"'), 6, "'*' is not a host; 0.0.0.0 listens on all addresses"),
    "bracketed name": (changed(HTTP, 'http: "[a]:8412"'), 6, "brackets around 'a', which is not an IPv6 add"),
    "bad IPv4": (changed(HTTP, "http: 127.0.0.256:1"), 6, "'127.0.0.256' is not a valid IP address"),
    "bad IPv6": (changed(HTTP, 'http: "[::g]:1"'), 6, "listen.http: '::g' is not a valid IP address"),
    "bad name": (changed(HTTP, "http: a b:1"), 6, "listen.http: 'a b' is not a valid host name"),
    "multicast": (changed(PEER3, "peer: 224.0.0.1:1"), 10, "members[2].peer: 224.0.0.1 is a multicast add"),
    "multicast to listen": (changed(HTTP, 'http: "[ff02::1]:1"'), 6, "ff02::1 is a multicast address"),
    "broadcast": (changed(HTTP, "http: 255.255.255.255:1"), 6, "255.255.255.255 is the broadcast addr"),
    "wildcard member": (changed(PEER3, "peer: 0.0.0.0:1"), 10, "members[2].peer: 0.0.0.0 is not an address that"),
    "wildcard IPv6 member": (changed(PEER3, 'peer: "[::]:1"'), 10, "members[2].peer: :: is not an address that"),
    "clash": (changed("127.0.0.1:8412", "127.0.0.1:8411"), 6, "listen.http: 127.0.0.1:8411 clashes with listen.client"),
    "clash with peer": (changed("127.0.0.1:8411", "127.0.0.1:8410"), 5, "listen.client: 127.0.0.1:8410 clashes with"),
    "clash by a wildcard": (changed("127.0.0.1:8412", "0.0.0.0:8411"), 6, "listen.http: 0.0.0.0:8411 clashes with"),
    "metrics without the etcd port": (
        changed("127.0.0.1:8412", "127.0.0.1:8412\n  etcd_metrics: 127.0.0.1:2381"),
        7,
        "listen.etcd_metrics: the etcd port is disabled",
    ),
    # members
    "id 0": (changed("id: 2", "id: 0"), 9, "members[1].id: expected a number from 1 to 65535, got 0"),
    "id too high": (changed("id: 2", "id: 65536"), 9, "members[1].id: expected a number from 1 to 65535, got 65536"),
    "repeated id": (changed("id: 3", "id: 2"), 10, "members[2].id: 2 is already used by members[1].id"),
    "repeated name": (changed("node3", "node2"), 10, "members[2].name: 'node2' is already used by members[1].name"),
    "repeated address": (changed("8430", "8420"), 10, "members[2].peer: the address is already used by"),
    "not a member": (changed("{id: 1}", "{id: 4}"), 2, "node.id: 4 is not among the member IDs (1, 2, 3)"),
    "no members": (
        re.sub(r"members:\n(  -.*\n)+", "members: []\n", LEAST),
        2,
        "node.id: 1 is not among the member IDs",
    ),
    "other own name": (
        changed("{id: 1}", "{id: 1, name: a}"),
        2,
        "node.name: is 'a', but members lists node 1 as 'node1'",
    ),
    "empty name": (changed("node3", '""'), 10, "members[2].name: expected 1 to 64 printable characters, without"),
    "long name": (changed("rack", "r" * 65), 1, "cluster.name: expected 1 to 64 printable characters"),
    "unprintable name": (changed("rack", '"a\\tb"'), 1, "cluster.name: expected 1 to 64 printable characters"),
    "padded name": (changed("{id: 1}", '{id: 1, vms: ["a "]}'), 2, "node.vms[0]: expected 1 to 64 printable"),
    "repeated machine": (changed("{id: 1}", "{id: 1, vms: [a, a]}"), 2, "node.vms[1]: 'a' is already used by"),
    # the rest
    "home folder": (changed("data_dir: node1", "data_dir: ~/x"), 11, "data_dir: expected the path of a directory,"),
    "empty folder": (changed("data_dir: node1", 'data_dir: ""'), 11, "data_dir: expected the path of a directory,"),
    "security without a key": (added("security: {ca: x, cert: y}"), 13, "security: the key 'key' is missing: expected"),
    "security of one file": (added("security: x"), 13, (
        "security: expected a mapping with the keys ca, cert, key, ca_key, allowed_hosts, auto_renew, "
        "cert_lifetime, got")),
    "security in a home folder": (added("security: {ca: ~/x, cert: y, key: z}"), 13, "security.ca: expected the path"),
    "security in a variable": (added("security: {ca: x, cert: y, key: $z}"), 13, "security.key: $z is not expanded in"),
    "no protection": (changed("insecure: true\n", ""), 1, "security: access control must be configured: write"),
    "insecure false": (changed("insecure: true", "insecure: false"), 1, "security: access control must be configured"),
    "timeout too short": (LEAST + "heartbeat:\n  interval: 100ms\n  timeout: 299ms\n", 15, "heartbeat.timeout: 299ms"),
    "interval too long": (added("heartbeat: {interval: 3s, timeout: 8s}"), 13, "heartbeat.timeout: 8s is less than"),
    "interval 0": (added("heartbeat: {interval: 0s}"), 13, "heartbeat.interval: expected at least 1ms, got 0s"),
    "unknown preset": (added("heartbeat: {preset: moon}"), 13, "heartbeat.preset: expected one of lan, wan, test, got"),
    "margin below 1": (added("inactivity: {margin: 0.9}"), 13, "inactivity.margin: expected a factor from 1 to 100,"),
    "floor 0": (added("quorum: {planned_floor: 0}"), 13, "quorum.planned_floor: expected at least 1, got 0"),
    "advertised wildcard": (added("advertise: {http: '[::]:1'}"), 13, "advertise.http: :: is not an address that clie"),
    "advertised but disabled": (added("advertise: {etcd: a:1}"), 13, "advertise.etcd: the port is disabled: set liste"),
    "no pending": (added("limits: {pending: 0}"), 13, "limits.pending: expected at least 1, got 0"),
    "large flight": (added("limits: {flight_bytes: 17MiB}"), 13, "limits.flight_bytes: expected at most 16MiB, got"),
    "no time to wait": (added("limits: {wait: 0s}"), 13, "limits.wait: expected at least 1ms, got 0s"),
    "no clients": (added("limits: {clients: 0}"), 13, "limits.clients: expected at least 1, got 0"),
    "many flights": (added("limits: {flights: 257}"), 13, "limits.flights: expected at most 256, got 257"),
    "large payload": (
        added("limits: {payload: 3MiB}"),
        13,
        "limits.payload: 3MiB does not fit in a flight: expected at",
    ),
    "unknown kind": (added("estimates: {migrate: 5s}"), 13, "estimates.migrate: unknown kind of change, did you mean"),
    "estimate too long": (added("estimates: {freeze: 2h}"), 13, "estimates.freeze: expected more than 0s and at most"),
    "repeated manager": (
        LEAST + "resource_managers:\n  - {name: a, plugin: kv}\n  - {name: a, plugin: kv}\n",
        15,
        "resource_managers[1].name: 'a' is already used by resource_managers[0].name",
    ),
    "odd option": (
        LEAST + "resource_managers:\n  - name: a\n    plugin: kv\n    options:\n      since: 2026-01-01\n",
        17,
        "resource_managers[0].options.since: expected a string, got the date '2026-01-01'",
    ),
    "options that are a list": (
        added("resource_managers: [{name: a, plugin: kv, options: []}]"),
        13,
        "resource_managers[0].options: expected a mapping of the plugin's own options, got a list",
    ),
    "nobody at once": (added("inactivity: {at_once: 0}"), 13, "inactivity.at_once: expected at least 1, got 0"),
    "kind of an adapter": (added("adapters: [{plugin: a, kinds: [x]}]"), 13, "adapters[0].kinds[0]: expected one of"),
    "unknown event": (added("hooks:\n- command: [a]\n  event: gone"), 15, "hooks[0].event: expected one of node_inact"),
    "unknown event of several": (hook("event: [node_failed, x]"), 13, "hooks[0].event[1]: expected one of node_in"),
    "no event": (hook("event: []"), 13, "hooks[0].event: expected one of node_inactive, node_catching_up, node_nor"),
    "all events without quotes": (hook("event: *"), 13, "quote a value that begins with *"),
    "hook without an event": (hook("timeout: 1s"), 13, "hooks[0]: the key 'event' is missing: expected one of node_in"),
    "hook without a command": (added("hooks: [{event: '*'}]"), 13, "hooks[0]: the key 'command' is missing: expected"),
    "command for a shell": (
        added("hooks: [{event: '*', command: a | b}]"),
        13,
        "hooks[0].command: expected a list, each item a string, got the string 'a | b'",
    ),
    "empty command": (
        added("hooks: [{event: '*', command: []}]"),
        13,
        "hooks[0].command: expected a program and its arguments, got no program",
    ),
    "number in a command": (
        added("hooks: [{event: '*', command: [sleep, 5]}]"),
        13,
        "hooks[0].command[1]: expected a string, got the number '5': quote it, as in \"5\"",
    ),
    "no time for a command": (hook("event: '*', timeout: 0s"), 13, "hooks[0].timeout: expected at least 100ms, got 0s"),
    "name for a member": (hook("event: '*', member: node1"), 13, "hooks[0].member: expected the id of a member, or"),
    "too many hooks": (
        added("hooks: [" + "{event: mastership, command: [a]}, " * 17 + "]"),
        13,
        "hooks: expected at most 16, got 17: use a script to run several commands from one hook",
    ),
    # the file itself
    "empty": ("", None, "node.yaml: is empty; create a configuration with 'vbcast init'"),
    "only comments": ("# nothing\n", None, "node.yaml: is empty"),
    "a list": ("- a\n", 1, "expected a mapping with the keys cluster, node, listen"),
    "a word": ("\nhello\n", 2, "expected a mapping with the keys cluster, node, listen"),
    "no-break space after a key": (
        LEAST.replace("insecure: ", "insecure:\u00a0") + "queue: {max_age: 5s}\n",
        12,
        "a key ends with a colon and a plain space",
    ),
    "no-break space after the last key": (LEAST.replace("insecure: ", "insecure:\u00a0"), 12, "a plain space"),
    "no-break space after an inner key": (changed("peer: ", "peer:\u00a0"), 5, "a plain space follows the previous"),
    "no-break space before a key": (LEAST + "queue:\n \u00a0max_age: 5s\n", 14, r"'\xa0max_age': unknown key"),
    "invisible character": (LEAST + "log: {level: info\u200b}\n", 13, r"got 'info\u200b'"),
    "curly quotes": (
        LEAST.replace("true", "\u201ctrue\u201d"),
        12,
        "\u201ctrue\u201d",
    ),
    "dash": (LEAST.replace("- {id: 2", "\u2013 {id: 2"), 9, "is not valid YAML"),
    "Twisted's address": (
        LEAST.replace("client: 1", "client: tcp:1"),
        5,
        "listen.client: expected HOST:PORT without a scheme, got 'tcp:127.0.0.1:8411': write 127.0.0.1:8411",
    ),
    "URL": (LEAST.replace("http: 127.0.0.1:8412", "http: http://x:8412/"), 6, "'http://x:8412/': write x:8412"),
    "variable in a path": (
        LEAST.replace("data_dir: ", "data_dir: $HOME/"),
        11,
        "data_dir: $HOME is not expanded in this file: write the full path",
    ),
    "command in a path": (changed("data_dir: node1", "data_dir: $(pwd)/x"), 11, "$(pwd) is not expanded in this file"),
    "URL for a path": (changed("data_dir: node1", "data_dir: file:///x"), 11, "expected the path of a directory"),
    "invisible end of a path": (changed("data_dir: node1", "data_dir: node1\u200b"), 11, r"got 'node1\u200b'"),
    "curly quotes in a name": (changed("rack", "\u201crack\u201d"), 1, "the curly quotes would become part of"),
    "key without a space": (changed("data_dir: node1", "data_dir:node1"), 11, "ends with a colon and a plain space"),
    "uneven indent": (changed("  http:", "    http:"), 6, "indent each key like the others of its section"),
    "text with a colon": (added("log:\n  file: a: b"), 14, "quote a value that contains a colon"),
    "bare star": (changed(HTTP, "http: *:8412"), 6, "quote a value that begins with *"),
    "not UTF-8": ("\0".join(LEAST), 1, "save the file as UTF-8"),
    "variable in the log's path": (LEAST + "log: {file: '${HOME}/x'}\n", 13, "log.file: ${HOME} is not expanded"),
    "log level": (LEAST + "log: {level: loud}\n", 13, "expected one of debug, info, warn, error, got 'loud'"),
    "log format": (LEAST + "log:\n  format: xml\n", 14, "log.format: expected one of text, json, got 'xml'"),
    "log level of a part": (LEAST + "log:\n  levels:\n    net: loud\n", 15, "log.levels.net: expected one of debug"),
    "part of the log": (LEAST + "log: {levels: {nets: info}}\n", 13, "log.levels.nets: unknown log component"),
    "log twice": (LEAST + "log:\n  file: a\n  to: stderr\n", 15, "log.to: is stderr, but log.file is also set: remove"),
    "log file": (LEAST + "log: {file: ~/x}\n", 13, "log.file: expected the path of a file, absolute or relative to"),
    "tab": (LEAST + "heartbeat:\n\tinterval: 1s\n", 14, "is not valid YAML: while scanning for the next token"),
    "tab, the hint": (LEAST + "heartbeat:\n\tinterval: 1s\n", 14, "indented with spaces, but this line has a tab"),
    "unclosed": (LEAST + "heartbeat: {interval: 1s\n", 14, "is not valid YAML: while parsing a flow mapping"),
    "unquoted IPv6": (changed("127.0.0.1:8412", "[::1]:8412"), 6, 'quote an IPv6 address, as in'),
    "two documents": (LEAST + "---\na: b\n", 13, "one file holds one node's configuration, so remove the '---'"),
    "alias": (LEAST + "queue: &q {}\nlimits: *q\n", 14, "an alias (*name) is not supported, write it out"),
    "deep": (LEAST + "queue: " + "[" * 5000 + "\n", 13, f"nested deeper than {DEPTH_MAX} levels"),
    "escape beyond Unicode": (changed("rack", '"\\U00110000"'), 1, "is not valid YAML: an escape is beyond U+10FFFF"),
    "escape beyond any": (changed("rack", '"\\UFFFFFFFF"'), 1, "is not valid YAML: an escape is beyond U+10FFFF"),
    "endless version": (f"%YAML {'9' * 5000}.1\n---\n{LEAST}", 1, "or a version number is too long"),
    "line break in a key": (added('"a\\nb": 1'), 13, r"'a\nb': unknown key: expected one of cluster, node"),
    "endless key": (added("? " + "k" * 5000 + "\n: 1"), 13, "k...': unknown key: expected one of cluster, node"),
    "line break in a tag": (changed("rack", "!a%0Ab x"), 1, r"got a value of the type '!a\nb', 'x'"),
    "endless anchor": (added(f"x: [&{'a' * 5000} 1, &{'a' * 5000} 2]"), 13, "found duplicate anchor 'aaaa"),
    "endless port": (changed(HTTP, "http: a:" + "9" * 5000), 6, "listen.http: expected HOST:PORT, such as 192.0.2.1"),
    "interface with a space": (
        changed(HTTP, 'http: "[fe80::1%a b]:1"'),
        6,
        "has no valid network interface name after",
    ),
    "surrogate in a path": (changed("data_dir: node1", r'data_dir: "\ud800"'), 11, "or surrogate characters"),
    "NUL in a path": (changed("data_dir: node1", r'data_dir: "\0"'), 11, "without NUL or surrogate characters"),
    "control character": (LEAST + "# \x07\n", 13, "the character 0x7 is not allowed in YAML"),
}  # fmt: skip


class CorruptionCheckIntervalTests(unittest.TestCase):
    def test_hourly_by_default_and_disabled_by_zero_or_off(self) -> None:
        self.assertEqual(parse(LEAST, "f").protocol.check_interval_s, 3600)
        for text, interval_s in (("5m", 300), ("0", 0), ("0s", 0), ("off", 0), ('"off"', 0)):
            self.assertEqual(
                parse(added(f"corruption_check_interval: {text}"), "f").protocol.check_interval_s, interval_s
            )

    def test_other_words_and_numbers_without_a_unit_are_rejected(self) -> None:
        for text in ("on", "5", "-1s"):
            self.assertRaises(ConfigError, parse, added(f"corruption_check_interval: {text}"), "f")


class RefusedTests(unittest.TestCase):
    """Errors for invalid files. A test method for each row of REFUSED is added below."""

    def check(self, text: str, line: int | None, expected_text: str) -> None:
        error = self.assertRaises(ConfigError, parse, text, "conf/node.yaml")
        lines = str(error).splitlines()
        self.assertEqual(len(lines), 1, str(error))
        self.assertIn(expected_text, lines[0])
        prefix = "conf/node.yaml: " if line is None else f"conf/node.yaml:{line}: "
        self.assertTrue(lines[0].startswith(prefix), f"{lines[0]!r} should start with {prefix!r}")

    def test_snapshot_interval_is_reported_under_the_name_in_the_file(self) -> None:
        for key in ("snapshot_every", "state_every"):
            self.check(added(f"{key}: 0"), 13, f"{key}: expected at least 1, got 0")
            self.check(added(f"queue: {{{key}: 1}}"), 13, f"queue.{key}: unknown key here: move it to the top level")

    def test_both_names_of_the_snapshot_interval_are_rejected_together(self) -> None:
        for first, second in (("snapshot_every", "state_every"), ("state_every", "snapshot_every")):
            expected = f"{second}: is the same setting as {first} on line 13: keep only snapshot_every"
            self.check(added(f"{first}: 1MiB\n{second}: 1MiB"), 14, expected)

    def test_all_schema_problems_are_reported_together(self) -> None:
        text = changed("{id: 1}", "{id: x}").replace("insecure: true", "insecure: maybe") + "color: red\n"
        error = self.assertRaises(ConfigError, parse, text, "n.yaml")
        self.assertEqual(
            [line.split(": ")[:2] for line in str(error).splitlines()],
            [["n.yaml:2", "node.id"], ["n.yaml:12", "insecure"], ["n.yaml:13", "color"]],
        )

    def test_all_validation_problems_are_reported_together(self) -> None:
        text = changed("{id: 1}", "{id: 9}").replace("127.0.0.1:8412", "127.0.0.1:8411").replace("node3", "node2")
        error = self.assertRaises(ConfigError, parse, text, "n.yaml")
        self.assertEqual([line.split(":")[1] for line in str(error).splitlines()], ["2", "6", "10"])

    def test_number_of_listed_problems_is_limited(self) -> None:
        text = LEAST + "".join(f"unknown{number}: 1\n" for number in range(100))
        lines = str(self.assertRaises(ConfigError, parse, text, "n.yaml")).splitlines()
        self.assertEqual(len(lines), PROBLEMS_LISTED_MAX + 1)
        self.assertEqual(lines[-1], "n.yaml: and 80 more problems")

    def test_each_problem_is_one_short_printable_line_however_long_the_value(self) -> None:
        long = "x" * 5000
        crowd = "".join(f"  - {{id: {n}, name: n{n}, peer: a{n}:1}}\n" for n in range(10, 999))
        for text in (
            changed("{id: 1}", f"{{id: 1, name: {long}}}"),
            changed("{id: 1}", f"{{id: 1, vms: [{long}, {long}]}}"),
            added(f"adapters: [{{plugin: a, kinds: [{long}]}}]"),
            changed("{id: 1}", "{id: 9}").replace("data_dir", f"{crowd}data_dir"),
            *(row[0] for row in REFUSED.values()),
        ):
            error = self.assertRaises(ConfigError, parse, text, "n.yaml")
            for line in str(error).split("\n"):
                self.assertLess(len(line), 1000)
                self.assertRegex(line, r"^n\.yaml(:\d+)?: ")
                self.assertTrue(line.isprintable(), line)

    @examples(200)
    @given(st.data())
    def test_mutated_file_is_accepted_or_raises_config_error(self, data: st.DataObject) -> None:
        start = data.draw(st.integers(0, len(FULL)))
        end = data.draw(st.integers(start, min(len(FULL), start + 20)))
        text = FULL[:start] + data.draw(st.text(max_size=5) | st.sampled_from("{}[]:-&*!|>'\"%@\t,?#\n")) + FULL[end:]
        try:
            self.assertIsInstance(parse(text, "n.yaml"), Config)
        except ConfigError as error:
            self.assertTrue(str(error).startswith("n.yaml:"))


def _add_refused() -> None:
    for name, row in REFUSED.items():

        def test(self: RefusedTests, row: tuple[str, int | None, str] = row) -> None:
            self.check(*row)

        setattr(RefusedTests, f"test_rejects_{re.sub(r'[^a-zA-Z0-9]+', '_', name)}", test)


_add_refused()


class UnreadableTests(unittest.TestCase):
    def check(self, path: Path, expected_text: str) -> None:
        self.assertIn(expected_text, str(self.assertRaises(ConfigError, load, path)))

    def test_missing_file_is_reported(self) -> None:
        self.check(Path("nowhere/node.yaml"), "nowhere/node.yaml: cannot be read: No such file or directory")

    def test_directory_is_reported_with_an_example_file(self) -> None:
        path = Path(self.mktemp())
        path.mkdir()
        self.check(path, f"{path}: is a directory; specify a node's YAML file, such as {path}/node1.yaml")

    def test_path_below_a_file_is_reported(self) -> None:
        path = Path(self.mktemp())
        path.write_text(LEAST)
        self.check(path / "node.yaml", "cannot be read: Not a directory")

    def test_invalid_utf8_is_reported_with_its_line(self) -> None:
        path = Path(self.mktemp())
        path.write_bytes(LEAST.encode() + "# Köln\n".encode("latin-1"))
        self.check(path, f"{path}:13: is not UTF-8: the byte 0xf6 is invalid here")

    def test_truncated_utf16_is_reported(self) -> None:
        path = Path(self.mktemp())
        path.write_bytes(LEAST.encode("utf-16")[:-1])
        self.check(path, "is not UTF-8")

    def test_control_character_is_reported_with_its_line(self) -> None:
        path = Path(self.mktemp())
        path.write_text(f"# {'ö' * 50}\n{LEAST}# \x1b\n")
        self.check(path, f"{path}:14: the character 0x1b is not allowed in YAML: remove it")

    def test_oversized_file_is_rejected(self) -> None:
        path = Path(self.mktemp())
        path.write_text(LEAST + "#" * FILE_BYTES_MAX)
        self.check(path, f"is larger than {FILE_BYTES_MAX} bytes")


class ReadableTests(unittest.TestCase):
    """Valid files in the forms that various editors save."""

    def test_encoding_and_line_endings_do_not_matter(self) -> None:
        folder = Path(self.mktemp())
        folder.mkdir()
        path = folder / "node1.yaml"
        text = LEAST.replace("rack", "Büro")
        path.write_text(text)
        expected = load(path)
        for form in (text.replace("\n", "\r\n"), text.rstrip("\n"), text.replace("\n", " \n")):
            for encoding in ("utf-8", "utf-8-sig", "utf-16"):
                path.write_bytes(form.encode(encoding))
                self.assertEqual(load(path), expected, (encoding, form))
        for mark, encoding in ((codecs.BOM_UTF16_BE, "utf-16-be"), (codecs.BOM_UTF16_LE, "utf-16-le")):
            path.write_bytes(mark + text.encode(encoding))
            self.assertEqual(load(path), expected)

    def test_existing_directory_may_be_named_like_a_variable(self) -> None:
        folder = Path(self.mktemp()).absolute()
        (folder / "$HOME").mkdir(parents=True)
        made = parse(LEAST.replace("data_dir: node1", "data_dir: $HOME"), str(folder / "node1.yaml"))
        self.assertEqual(made.data_dir, folder / "$HOME")


class ValidateTests(unittest.TestCase):
    """A configuration built in Python is subject to the same rules as a file."""

    def setUp(self) -> None:
        self.config = parse(LEAST, "node.yaml")

    def check(self, expected_text: str, **fields: Any) -> None:
        error = self.assertRaises(ConfigError, validation.validate, attrs.evolve(self.config, **fields))
        self.assertIn(expected_text, str(error).splitlines())

    def test_valid_config_passes(self) -> None:
        validation.validate(self.config)

    def test_invalid_port_is_rejected(self) -> None:
        listen = attrs.evolve(self.config.listen, http=Address("a", 0))
        self.check("listen.http: expected a port from 1 to 65535, got 0", listen=listen)

    def test_infinite_duration_is_rejected(self) -> None:
        self.check("queue.max_age: expected at most 8760h, got infms", queue=QueueConfig(max_age_s=float("inf")))

    def test_duration_that_is_not_a_number_is_rejected(self) -> None:
        self.check("queue.max_age: expected at least 1s, got nanms", queue=QueueConfig(max_age_s=float("nan")))

    def test_log_settings_of_an_embedding_application_are_not_checked(self) -> None:
        log = attrs.evolve(self.config.log, level="INFO", levels={"mine": "trace"})
        self.assertEqual(validation.problems(attrs.evolve(self.config, log=log)), [])

    def test_estimate_for_an_unknown_kind_is_rejected(self) -> None:
        protocol = attrs.evolve(self.config.protocol, estimates_s={"nap": 1.0})
        error = self.assertRaises(ConfigError, validation.validate, attrs.evolve(self.config, protocol=protocol))
        self.assertIn("estimates.nap: unknown kind of change 'nap': expected one of migrate_out", str(error))

    def test_adapter_with_an_unknown_kind_is_rejected(self) -> None:
        adapter = PluginConfig(name="a", plugin="a", kinds=("nap",))
        error = self.assertRaises(ConfigError, validation.validate, attrs.evolve(self.config, adapters=(adapter,)))
        self.assertIn("adapters[0].kinds[0]: unknown kind of change 'nap'", str(error))

    def test_every_problem_of_invalid_hooks_is_reported(self) -> None:
        hooks = (HookConfig(("nap",), ("a",)), HookConfig((), ()))
        error = self.assertRaises(ConfigError, validation.validate, attrs.evolve(self.config, hooks=hooks))
        first, second, third = str(error).splitlines()
        self.assertIn("hooks[0].event: expected one of node_inactive, ", first)
        self.assertTrue(first.endswith(", got 'nap'") and second.endswith(", got none"), error)
        self.assertEqual(third, "hooks[1].command: expected a program and its arguments, got no program")

    def test_largest_flight_fits_in_half_a_frame(self) -> None:
        self.assertLessEqual(2 * FLIGHT_BYTES_MAX, FRAME_BYTES_MAX)


class AddressTests(unittest.TestCase):
    def test_valid_addresses_round_trip(self) -> None:
        for text in ("a:1", "a-b.c_d.example:65535", "127.0.0.1:80", "[::1]:80", "[fe80::1%eth0]:80", "example.org.:1"):
            self.assertEqual(str(parse_address(text)), text)

    def test_reached_by_replaces_wildcards_and_rejects_non_addresses(self) -> None:
        for advertised, host, reached in (
            ("10.0.0.1:8411", "192.0.2.7", "10.0.0.1:8411"),
            ("0.0.0.0:8411", "192.0.2.7", "192.0.2.7:8411"),
            ("[::]:8411", "::ffff:192.0.2.7", "192.0.2.7:8411"),
            ("[::]:8411", "2001:db8::7", "[2001:db8::7]:8411"),
            ("", "192.0.2.7", ""),
            ("0.0.0.0:0", "192.0.2.7", ""),
            ("\x1b[2J:1", "192.0.2.7", ""),
        ):
            self.assertEqual(reached_by(advertised, host), reached)

    def test_two_spellings_of_one_address_are_duplicates(self) -> None:
        text = changed("127.0.0.1:8420", "Example.ORG:1").replace("127.0.0.1:8430", "example.org.:1")
        error = self.assertRaises(ConfigError, parse, text, "n.yaml")
        self.assertIn("members[2].peer: the address is already used by members[1].peer", str(error))


class UnitsTests(unittest.TestCase):
    def test_valid_durations_are_parsed(self) -> None:
        for text, duration_s in (
            ("250ms", 0.25),
            ("5s", 5.0),
            ("2m", 120.0),
            ("1h", 3600.0),
            ("1m30s", 90.0),
            ("1h5ms", 3600.005),
            ("2h0m1s", 7201.0),
            ("0s", 0.0),
            ("+1.5 s", 1.5),
        ):
            self.assertEqual(parse_duration(text), duration_s)

    def test_valid_sizes_are_parsed(self) -> None:
        for text, size_bytes in (("64KiB", 65536), ("1MiB", 1 << 20), ("0.5GiB", 1 << 29), ("17", 17), ("17B", 17)):
            self.assertEqual(parse_size(text), size_bytes)

    def test_malformed_durations_and_sizes_are_rejected(self) -> None:
        for text in (
            "",
            " ",
            "s",
            "5 5s",
            "5sec",
            "1e3s",
            "5s ",
            "١s",
            "5S",
            "5",
            "0",
            "30s1m",
            "1m1m",
            "1m 30s",
            "1h30",
        ):
            self.assertRaises(ValueError, parse_duration, text)
        for text in ("", "KiB", "1 KiB B", "1kib", "1_000", "0x10", "1e3"):
            self.assertRaises(ValueError, parse_size, text)

    @examples()
    @given(st.integers(0, 365 * 86400 * 1000))
    def test_durations_round_trip(self, duration_ms: int) -> None:
        self.assertEqual(parse_duration(format_duration(duration_ms / 1000)), duration_ms / 1000)

    @examples()
    @given(st.integers(0, 1 << 50))
    def test_sizes_round_trip(self, size_bytes: int) -> None:
        self.assertEqual(parse_size(format_size(size_bytes)), size_bytes)
