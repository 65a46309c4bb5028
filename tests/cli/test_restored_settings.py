"""Tests of the cluster-wide settings in a backup's header, and of what ``vbcast restore`` does with them."""

import shutil
from pathlib import Path

import attrs
from click.testing import CliRunner
from msgspec.structs import replace
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from tests.cli.test_takeover import EtcdFiles
from tests.net.samples import free_port
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.main import root
from txvbcast.config.file import parse
from txvbcast.config.shared import DEFAULTS, MANAGERS, flattened, shared_settings
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.node.formats.backup_format import BackupHeader, pack
from txvbcast.service.components import Components
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.kv_limits import StoreLimits
from txvbcast.wire.messages import LEVEL, Entry, Flight, FlightId, Label, Mode

HEADER = BackupHeader(1, "old", "old", 1, (1,), 0.0, 0, level=LEVEL)
NODE = """
cluster: {name: old, id: old}
node: {id: 1}
listen: {peer: "127.0.0.1:8410", client: "127.0.0.1:8411", http: "127.0.0.1:8412"}
members: [{id: 1, name: a, peer: "127.0.0.1:8410"}]
data_dir: data
insecure: true
"""
CHANGED = """
heartbeat: {preset: wan}
inactivity: {margin: 2.5, max: 2h, at_once: 2}
quorum: {planned_floor: 1, last_man_standing: true}
master: {handback: false, handback_delay: 1500ms, leave_when_starved: false}
queue: {max_bytes: 3GiB, max_age: 1h}
snapshot_every: 1234567
corruption_check_interval: off
kv: {quota: 80MiB, history_changes: 77, history_bytes: 9MiB}
leases: {hold_max: 7s}
limits: {payload: 4MiB, flight_bytes: 5MiB}
etcd: {drain: always, drain_timeout: 3s, drain_delay: 2s, progress_interval: 5s, strict_health: false, max_txn_ops: 99,
  tls_min_version: TLS1.3}
"""


def components(text: str) -> Components:
    return Components(parse(NODE + text, "node1.yaml"), (), MemoryReactorClock())


class RestoredSettingsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.host = Host(self.folder / "home")
        self.port, claim = claim_base_port(1)
        self.addCleanup(claim.close)

    def vbcast(self, header: BackupHeader, *words: object, names: tuple[str, ...] = ("kv",)) -> str:
        """Restore a backup with one transaction for each of ``names``, and return the warnings."""
        labels = tuple(Label(1, name) for name in names)
        flight = Flight(FlightId(1, 1, 1), Mode.BROADCAST, 0, 1, (b"",) * len(names), labels=labels)
        data = b"".join(pack(header, (), [(encode_entry(Entry(1, 1, flight)),)]))
        result = CliRunner().invoke(root, ["restore", "-", *map(str, words)], data, catch_exceptions=False)
        self.assertEqual(result.exit_code, 0, result.output)
        return "".join(line for line in result.stderr.splitlines() if "memory" not in line)

    def restore(self, header: BackupHeader, *words: object, names: tuple[str, ...] = ("kv",)) -> str:
        shutil.rmtree(self.host.home, ignore_errors=True)
        place = ("--host", "127.0.0.1", "--port", self.port + 10, "--home", self.host.home)
        return self.vbcast(header, *place, *words, names=names)

    def test_every_setting_is_restored_without_a_warning(self) -> None:
        self.assertEqual(flattened(shared_settings(components(CHANGED).config)).keys(), DEFAULTS.keys() - {MANAGERS})
        for text in (CHANGED, "", "quorum: {last_man_standing: true}"):
            old = components(text)
            self.assertEqual(self.restore(old.with_settings(HEADER)), "")
            self.assertEqual(shared_settings(self.host.config()), shared_settings(old.config))

    def test_limits_in_the_log_override_those_of_the_node(self) -> None:
        old = components(CHANGED)
        store = old.kv_managers[0].store
        store.limits = attrs.evolve(store.limits, written=StoreLimits(5 << 20))
        self.assertEqual(old.with_settings(HEADER).settings["kv"]["quota"], "5MiB")

    def test_appended_setting_overrides_the_restored_one(self) -> None:
        self.restore(components(CHANGED).with_settings(HEADER))
        with open(self.host.config().file, "a") as file:
            file.write("heartbeat: {timeout: 9s}\nlimits: {payload: 1MiB}\n")
        self.assertEqual(self.host.config().protocol.heartbeat.timeout_s, 9)

    def test_managers_are_named_without_their_options(self) -> None:
        managers = "[{name: kv, plugin: kv, required_mode: 2pc}, {name: bank, plugin: program, options: {away: wait}}]"
        header = components(f"resource_managers: {managers}").with_settings(HEADER)
        self.assertNotIn("wait", repr(header))
        self.assertIn(": bank, kv (key-value store with required_mode 2pc)", self.restore(header))

    def test_older_backup_uses_defaults_and_names_the_managers_in_its_data(self) -> None:
        warnings = self.restore(HEADER, names=("kv", "(internal)kv", "(users)", "bank", "bank (state)"))
        self.assertRegex(warnings, r"uses the defaults.*: bank\.\Z")
        self.assertEqual(self.host.config().kv.quota_bytes, 2 << 30)

    def test_unknown_and_invalid_settings_are_named_and_the_others_restored(self) -> None:
        settings = {
            "heartbeat": {"timeout": "5s", "later": 1},
            "limits": {"payload": "4MiB", "flight_bytes": "4MiB"},
            "kv": {"quota": "lots", "history_changes": -1},
            "queue": {"max_age": [b"x"]},
            "insecure": True,
            "resource_managers": [{"name": "a", "plugin": "kv"}],
            7: {8: 9},
        }
        warnings = self.restore(replace(HEADER, settings=settings))
        for key in ("heartbeat.later", "kv.quota", "kv.history_changes", "queue.max_age", "insecure"):
            self.assertIn(f"{key} is ", warnings)
        config = self.host.config()
        self.assertEqual((config.protocol.heartbeat.timeout_s, config.protocol.limits.payload), (5, 4 << 20))
        self.assertEqual((config.insecure, [each.name for each in config.resource_managers]), (False, ["kv"]))
        self.assertIn("uses the defaults", self.restore(replace(HEADER, settings="text")))

    def test_file_of_etcd_overrides_only_the_quota_and_the_request_size(self) -> None:
        file = EtcdFiles(self.folder).serving(free_port())
        warnings = self.restore(components(CHANGED).with_settings(HEADER), "--from-etcd", file)
        self.assertRegex(warnings, r"backup's: kv.quota is \w+ instead of 80MiB, limits\.")
        config = self.host.config()
        self.assertEqual((config.kv.history_changes, config.protocol.heartbeat.timeout_s), (77, 5))
        self.assertEqual((config.etcd.drain, config.etcd.cert is None), ("always", False))

    def test_own_setting_of_etcd_wins_and_is_no_difference_from_a_backup_without_that_section(self) -> None:
        file = EtcdFiles(self.folder).serving(free_port())
        file.write_text(f"{file.read_text()}\nexperimental-watch-progress-notify-interval: 7000000000\n")
        for text, is_reported in ((CHANGED, True), ("", False)):
            warnings = self.restore(components(text).with_settings(HEADER), "--from-etcd", file)
            self.assertEqual(self.host.config().etcd.progress_interval_s, 7)
            self.assertEqual("etcd.progress_interval is 7s" in warnings, is_reported)

    def test_existing_configuration_wins_and_its_differences_are_named(self) -> None:
        (path,) = write_cluster(self.folder, 1, ["127.0.0.1"], self.port, "new", insecure=True)
        before = path.read_text()
        warnings = self.vbcast(components(CHANGED).with_settings(HEADER), self.folder)
        self.assertIn("heartbeat.timeout is 400ms instead of 5s", warnings)
        self.assertEqual(path.read_text(), before)
