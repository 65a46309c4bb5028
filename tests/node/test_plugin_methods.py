"""A plugin's resource manager needs only the methods that a node calls."""

from types import SimpleNamespace

from twisted.trial import unittest
from zope.interface import directlyProvides

from txvbcast import plugins
from txvbcast.builtin import loader
from txvbcast.config import PluginConfig
from txvbcast.errors import ConfigError
from txvbcast.interfaces import IDatabaseResourceManager, IIncrementalResourceManager, IStreamingResourceManager


class ReplacedMethodTests(unittest.SynchronousTestCase):
    def load(self, interface, *lacking):
        """Load a manager that has all members of an interface, except ``lacking``."""
        manager = SimpleNamespace(**{name: lambda *_: None for name in interface if name not in lacking})
        directlyProvides(manager, interface)
        self.patch(plugins, "getPlugins", lambda _: [SimpleNamespace(plugin="p", make=lambda *_: manager)])
        self.assertIs(loader.load(PluginConfig("m", "p")), manager)

    def test_streaming_and_incremental_managers_need_no_snapshot_and_restore(self):
        for interface in (IStreamingResourceManager, IIncrementalResourceManager):
            self.load(interface, "snapshot", "restore")
            self.load(interface, "restore")

    def test_other_managers_need_them(self):
        self.assertIn("snapshot", str(self.assertRaises(ConfigError, self.load, IDatabaseResourceManager, "snapshot")))

    def test_streaming_manager_needs_their_replacements_and_all_other_members(self):
        for name in ("open_snapshot", "restore_stream", "abort", "applied_seq"):
            error = self.assertRaises(ConfigError, self.load, IStreamingResourceManager, "snapshot", "restore", name)
            self.assertIn(name, str(error))
            self.assertNotIn("restore(", str(error))
