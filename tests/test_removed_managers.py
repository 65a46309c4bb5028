"""A resource manager that is listed with ``plugin: removed``, in the service and in the commands."""

from pathlib import Path

import attrs
from click.testing import CliRunner
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from tests.cli.test_restored_settings import HEADER, NODE, components
from tests.node.test_snapshotter import Sum
from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.cli.backups.restored_settings import settings_warnings
from txvbcast.cli.main import root
from txvbcast.config import PluginConfig
from txvbcast.config.file import parse
from txvbcast.config.shared import MANAGERS, shared_settings
from txvbcast.errors import ConfigError
from txvbcast.service.components import Components

LISTED = "resource_managers: [{name: kv, plugin: kv}, {name: bank, plugin: removed}]\n"


class RemovedManagerTests(SynchronousTestCase):
    def test_it_is_neither_loaded_nor_reported_to_the_other_members(self) -> None:
        made = components(LISTED)
        self.assertEqual((list(made.named_managers), made.make_resource_managers().removed), (["kv"], {"bank"}))
        self.assertEqual(made.compared_settings(), components("").compared_settings())

    def test_embedded_node_cannot_both_run_and_remove_it(self) -> None:
        config = attrs.evolve(parse(NODE, "node1.yaml"), resource_managers=(PluginConfig(Sum.name, "removed"),))
        self.assertEqual(Components(config, (), MemoryReactorClock()).removed_managers, [Sum.name])
        error = self.assertRaises(ConfigError, Components, config, [Sum()], MemoryReactorClock())
        self.assertIn("listed as removed, but this node runs it", str(error))

    def test_check_config_accepts_it(self) -> None:
        (file := Path(self.mktemp())).write_text(NODE + LISTED)
        result = CliRunner().invoke(root, ["check-config", str(file)])
        self.assertEqual(result.exit_code, 0, result.output)

    def test_joining_host_gets_the_item(self) -> None:
        shared = shared_settings(components(LISTED).config)[MANAGERS]
        self.assertIn(("bank", "removed"), [(each["name"], each["plugin"]) for each in shared])

    def test_restore_names_it_unless_the_configuration_has_the_item(self) -> None:
        header = components(LISTED).with_settings(HEADER)

        def warnings(text: str) -> str:
            return "".join(settings_warnings(header, BackupOrigin(), components(text).config, is_new=True))

        self.assertRegex(warnings(""), r"before the node starts.*: bank \(plugin: removed\)$")
        self.assertEqual(warnings(LISTED), "")
