"""Tests of what an embedding application and its plugins get from a node that is not started."""

from pathlib import Path

import attrs
from twisted.trial.unittest import SynchronousTestCase

from txvbcast import Service, plugins
from txvbcast.config import Config, PluginConfig
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import ConfigError


class EmbeddingTests(SynchronousTestCase):
    def setUp(self) -> None:
        (path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 20_000, "rack", insecure=False)
        self.config = load(path)

    def test_config_is_insecure_only_if_it_says_so(self) -> None:
        required, security = attrs.astuple(self.config, recurse=False)[:7], self.config.security
        for config, is_insecure in (
            (Config(*required), False),
            (Config(*required, security=security), False),
            (Config(*required, True, security), True),
            (attrs.evolve(Config(*required), security=security), False),
            (attrs.evolve(Config(*required), security=security, insecure=True), True),
            (attrs.evolve(Config(*required, insecure=True), security=security), True),
            (attrs.evolve(self.config, security=None), False),
        ):
            self.assertIs(config.insecure, is_insecure)

    def test_service_refuses_config_with_neither_security_nor_insecure(self) -> None:
        required = attrs.astuple(self.config, recurse=False)[:7]
        for config in (Config(*required), attrs.evolve(self.config, security=None)):
            with self.assertRaisesRegex(ConfigError, "^security: access control must be configured"):
                Service(config)
        self.assertIs(Service(Config(*required, insecure=True)).config.insecure, True)

    def test_config_can_be_rebuilt_from_its_fields(self) -> None:
        for config in (self.config, attrs.evolve(self.config, insecure=True)):
            fields = attrs.asdict(config, recurse=False)
            self.assertEqual(Config(**fields), config)
            self.assertEqual(Config(*fields.values()), config)
            del fields["insecure"]
            self.assertIs(Config(**fields).insecure, False)

    def test_configured_manager_is_found_by_its_name(self) -> None:
        service = Service(self.config)
        self.assertEqual(service.resource_manager("kv").name, "kv")
        with self.assertRaisesRegex(ValueError, "no resource manager 'kw'.*has: kv$"):
            service.resource_manager("kw")


class FactoryErrorTests(SynchronousTestCase):
    def test_any_exception_becomes_one_line_that_names_the_plugin(self) -> None:
        options = {"size": "big"}
        for call, message in (
            (lambda _: options["file"], r"plugin 'own' needs the missing option 'file' .*given options: size"),
            (lambda _: int(options["size"]), r"invalid options for plugin 'own': .*'big'"),
            (lambda _: options["size"] + 1, r"plugin 'own' failed: .*TypeError at .*test_plugins.py:\d+.*: size"),
            (lambda _: {}[options["size"]], r"plugin 'own' failed: 'big' \(KeyError.*"),
        ):
            with self.assertRaisesRegex(ConfigError, f"^here: {message}$"):
                plugins.make("here", PluginConfig("mine", "own", options=options), {"own": object}, None, None, call)
