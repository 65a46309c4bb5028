"""Tests of redaction in ``GET /v1/support``."""

import json
from pathlib import Path

import attrs
from twisted.trial import unittest

from txvbcast.adapters.child import ExitStatus
from txvbcast.api.http.redaction import Redactor
from txvbcast.api.http.support import settings_of
from txvbcast.config import Config, HookConfig, PluginConfig
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.runtime.text import quote_output

SECRET = "unspeakable"


class RedactorTests(unittest.SynchronousTestCase):
    """Redaction of strings."""

    def test_known_secret_patterns_are_redacted(self) -> None:
        redactor = Redactor()
        for text, left in (
            (f"timed out after 2s; output: {SECRET}", "timed out after 2s; output: (redacted)"),
            (quote_output("any problem", SECRET), "any problem; output: (redacted)"),
            (f"exited with code 3; output: '{SECRET}'", "exited with code 3; output: (redacted)"),
            (str(ExitStatus(3, "exited with code 3", f"{SECRET}: more")), "exited with code 3; output: (redacted)"),
            (str(ExitStatus(None, "terminated by signal 9", SECRET)), "terminated by signal 9; output: (redacted)"),
            (f"f:3: a.b: expected text, got '{SECRET}'", "f:3: a.b: expected text, got (redacted)"),
            (f"cannot reach https://ann:{SECRET}@host:1/x", "cannot reach https://(redacted)@host:1/x"),
            (f"Authorization: Bearer {SECRET}", "Authorization: Bearer (redacted)"),
            (f"run --api-key={SECRET} --force", "run --api-key=(redacted) --force"),
            (f'{{"password": "{SECRET}"}}', '{"password": (redacted)'),
            (
                f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----",
                "-----BEGIN PRIVATE KEY-----(redacted)-----END PRIVATE KEY-----",
            ),
        ):
            self.assertEqual(redactor.text(text), left)

    def test_text_without_secrets_is_unchanged(self) -> None:
        for text in (
            "node_inactive node 1: it announced its absence (freeze) (standing inactive, expected_ms 4000)",
            "adapter qmp connected to unix:/run/guest.sock",
            "exited with code 3",
            "key 'greeting' has version 4, the transaction expects version 1",
        ):
            self.assertEqual(Redactor().text(text), text)

    def test_longest_word_is_redacted_first_and_short_words_and_keys_are_kept(self) -> None:
        redactor = Redactor(["-c", SECRET, f"{SECRET}-and-more"])
        found = redactor.redact_json({SECRET: [f"a -c {SECRET}-and-more", 3, None, {"b": (SECRET, True)}]})
        self.assertEqual(found, {SECRET: ["a -c (redacted)", 3, None, {"b": ["(redacted)", True]}]})


class SettingsTests(unittest.SynchronousTestCase):
    """Redaction of the configuration."""

    def setUp(self) -> None:
        (path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 8400, "rack", insecure=True)
        self.config: Config = load(path)

    def test_command_arguments_and_third_party_options_are_redacted(self) -> None:
        options = {"dsn": SECRET, "pool": {"size": 3, "names": [SECRET]}}
        config = attrs.evolve(
            self.config,
            hooks=(HookConfig(("*",), ("/bin/tell", "--as", SECRET)),),
            adapters=(
                PluginConfig("a", "qmp", {"socket": "unix:q"}),
                PluginConfig("b", "command", {"argv": ["p", SECRET]}),
            ),
            resource_managers=(PluginConfig("c", "seats", options),),
        )
        document, words = settings_of(config, ("qmp", "command"))
        self.assertNotIn(SECRET, json.dumps(document))
        self.assertEqual(set(words), {SECRET, "--as"})
        self.assertEqual(document["hooks"][0]["command"], ["/bin/tell", "(redacted)", "(redacted)"])
        self.assertEqual(document["adapters"][0]["options"], {"socket": "unix:q"})
        hidden = {"dsn": "(redacted)", "pool": {"size": 3, "names": ["(redacted)"]}}
        self.assertEqual(document["resource_managers"][0]["options"], hidden)

    def test_other_settings_are_kept_and_serializable(self) -> None:
        document, words = settings_of(self.config, ())
        self.assertEqual((json.loads(json.dumps(document))["listen"]["http"]["port"], words), (8412, []))
