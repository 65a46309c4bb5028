"""Tests of which settings a reload applies."""

from __future__ import annotations

from pathlib import Path

import attrs
from twisted.trial import unittest

from txvbcast.config import (
    Config,
    EtcdConfig,
    HookConfig,
    KvConfig,
    LimitsConfig,
    LogConfig,
    ProtocolConfig,
    SecurityConfig,
)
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

#: The nested settings that are checked field by field, and the attributes that have no YAML key.
WITHIN = {"protocol": ProtocolConfig, "protocol.limits": LimitsConfig, "log": LogConfig, "etcd": EtcdConfig}
NOT_IN_THE_FILE = {"file", "protocol.queue", "protocol.advertised"}


class ReloadingTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.before = parse(LEAST, "node1.yaml")

    def test_every_setting_is_in_one_table(self) -> None:
        paths = {field.name for field in attrs.fields(Config)}
        for name, kind in WITHIN.items():
            paths |= {f"{name}.{field.name}" for field in attrs.fields(kind)}
        self.assertEqual(
            sorted([*RELOADABLE.values(), *RESTART_REQUIRED.values()]), sorted(paths - NOT_IN_THE_FILE - WITHIN.keys())
        )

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
