"""How the configuration, ``join`` and ``doctor`` treat the default modes of resource managers."""

from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from tests.cli.test_restored_settings import NODE
from tests.embedded_case import Register
from txvbcast.cli.diagnostics.cluster_checks import _differing_setting
from txvbcast.config.file import parse
from txvbcast.config.shared import MANAGERS, compared_settings, shared_settings
from txvbcast.net.peer_settings import SettingsComparison
from txvbcast.service.components import Components
from txvbcast.wire.messages import Mode, PeerSettings, Setting

EXTERNAL = "{name: register, plugin: program}"
OPTED_OUT = "{name: register, plugin: program, options: {default_mode: broadcast}}"


def components(item="", embedded=()):
    config = parse(f"{NODE}resource_managers: [{{name: kv, plugin: kv}}, {item}]", "node1.yaml")
    return Components(config, embedded, MemoryReactorClock())


def differences(*settings):
    comparison = SettingsComparison()
    for node_id, each in enumerate(settings, 1):
        comparison.reported(node_id, PeerSettings(tuple(Setting(*item) for item in each.items())))
    return comparison.to_json()["differences"]


class DefaultModeTests(SynchronousTestCase):
    def test_built_in_managers_have_no_vote(self):
        managers = components(OPTED_OUT).make_resource_managers()
        self.assertEqual((managers.required_modes, managers.default_voters), ({}, set()))

    def test_broadcast_in_the_configuration_does_not_prevent_the_vote(self):
        managers = components("{name: register, plugin: program, required_mode: broadcast}").make_resource_managers()
        self.assertIs(managers.commit_mode("register", Mode.BROADCAST), Mode.TWO_PHASE)
        self.assertFalse(managers.enforces("register", Mode.TWO_PHASE))

    def test_configured_vote_is_no_default_vote(self):
        managers = components("{name: register, plugin: program, required_mode: 2pc}").make_resource_managers()
        self.assertEqual((managers.enforces("register", Mode.TWO_PHASE), managers.default_voters), (True, set()))

    def test_joining_host_gets_only_the_modes_that_have_an_effect(self):
        shared = shared_settings(components("{name: register, plugin: program, required_mode: 3pc}").config)
        self.assertEqual([each.get("required_mode") for each in shared[MANAGERS]], [None, "3pc"])

    def test_doctor_reports_a_node_that_skips_the_vote(self):
        nodes = components(EXTERNAL), components(embedded=[Register()]), components(OPTED_OUT)
        (difference,) = differences(*(each.compared_settings() for each in nodes))
        finding = _differing_setting(difference["key"], difference["values"])
        self.assertEqual(finding.detail, "its default mode is 2pc on nodes 1, 2; broadcast on node 3")

    def test_node_that_reports_no_default_mode_does_not_differ(self):
        made = components(EXTERNAL)
        self.assertEqual(differences(made.compared_settings(), compared_settings(made.config, made.named_managers)), [])
