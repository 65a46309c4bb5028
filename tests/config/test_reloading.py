"""Tests of which settings a reload applies."""

from collections.abc import Iterator
from pathlib import Path

import attrs
from twisted.trial import unittest

from txvbcast.config import HookConfig, KvConfig, SecurityConfig
from txvbcast.config.file import parse
from txvbcast.config.reloading import RELOADABLE, RESTART_REQUIRED, differences, with_reloadable

LEAST = """\
cluster: {name: rack, id: 6f1e}
node: {id: 1}
listen: {peer: "127.0.0.1:8410", client: "127.0.0.1:8411", http: "127.0.0.1:8412"}
members: [{id: 1, name: node1, peer: "127.0.0.1:8410"}]
data_dir: node1
insecure: true
"""

#: The attributes that have no YAML key.
NOT_IN_THE_FILE = {"file", "protocol.queue", "protocol.advertised"}


def attributes(settings: object, prefix: str = "") -> Iterator[str]:
    """Yield the path of each attribute that a reload compares as a whole, or should."""
    for field in attrs.fields(type(settings)):
        path, value = prefix + field.name, getattr(settings, field.name)
        if attrs.has(type(value)) and path not in {*RELOADABLE.values(), *RESTART_REQUIRED.values(), *NOT_IN_THE_FILE}:
            yield from attributes(value, f"{path}.")
        elif path not in NOT_IN_THE_FILE:
            yield path


class ReloadingTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.before = parse(LEAST, "node1.yaml")

    def test_every_setting_is_in_one_table(self) -> None:
        self.assertCountEqual([*RELOADABLE.values(), *RESTART_REQUIRED.values()], attributes(self.before))

    def test_section_is_reported_whole_unless_only_some_keys_are_reloadable(self) -> None:
        text = "queue: {max_age: 1h}\nleases: {hold_max: 1s}\netcd: {drain: never, strict_health: false}\n"
        changed = differences(self.before, parse(LEAST + text, "node1.yaml"))
        self.assertEqual(changed, ("queue", "etcd.drain", "leases", "etcd.strict_health"))

    def test_only_reloadable_settings_are_applied(self) -> None:
        fresh = parse(f"{LEAST}estimates: {{freeze: 9s}}\nlimits: {{pending: 7, clients: 9}}\n", "node1.yaml")
        fresh = attrs.evolve(fresh, hooks=(HookConfig(("*",), ("true",)),))
        config = with_reloadable(self.before, fresh)
        self.assertEqual(differences(self.before, config), ("hooks", "estimates", "limits.pending"))
        self.assertEqual(differences(config, fresh), ("limits.clients",))
        self.assertEqual(with_reloadable(config, self.before), self.before)

    def test_store_limits_are_reloadable_and_have_no_quota_by_default(self) -> None:
        self.assertEqual(self.before.kv, KvConfig(0, 100_000, 256 << 20))
        fresh = parse(f"{LEAST}kv: {{quota: 1GiB, history_changes: 7, history_bytes: 1MiB}}\n", "node1.yaml")
        self.assertEqual(with_reloadable(self.before, fresh).kv, KvConfig(1 << 30, 7, 1 << 20))

    def test_snapshot_interval_needs_a_restart_under_either_name(self) -> None:
        new, old = (parse(f"{LEAST}{key}: 1MiB\n", "node1.yaml") for key in ("snapshot_every", "state_every"))
        self.assertEqual(differences(old, new), ())
        for fresh in (new, old):
            self.assertEqual(differences(with_reloadable(self.before, fresh), fresh), ("snapshot_every",))

    def test_adding_tls_credentials_needs_a_restart(self) -> None:
        """A node that started without TLS would otherwise reject every connection."""
        files = SecurityConfig(Path("ca"), Path("cert"), Path("key"))
        fresh = attrs.evolve(self.before, insecure=False, security=files)
        self.assertEqual(with_reloadable(self.before, fresh), self.before)
        self.assertEqual(differences(self.before, fresh), ("security", "insecure"))
        both = attrs.evolve(fresh, insecure=True)
        self.assertEqual(with_reloadable(both, fresh), fresh)
