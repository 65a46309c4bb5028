"""What ``GET /v1/support`` leaves out."""

from __future__ import annotations

import json
from pathlib import Path

import attrs
from twisted.trial import unittest

from txvbcast.api.http.redaction import Redactor
from txvbcast.api.http.support import settings_of
from txvbcast.cli.init_files import write_cluster
from txvbcast.config import Config, HookConfig, PluginConfig
from txvbcast.config.file import load

SECRET = "unspeakable"


class RedactorTests(unittest.SynchronousTestCase):
    """Texts."""

    def test_patterns(self) -> None:
        redactor = Redactor()
        for text, left in (
            (f"hooks[0] has failed; it has printed '{SECRET}\\n'", "hooks[0] has failed; it has printed (left out)"),
            (f"it ended with exit code 3: {SECRET}: more", "it ended with exit code 3: (left out)"),
            (f"f:3: a.b: expected text, got '{SECRET}'", "f:3: a.b: expected text, got (left out)"),
            (f"cannot reach https://ann:{SECRET}@host:1/x", "cannot reach https://(left out)@host:1/x"),
            (f"Authorization: Bearer {SECRET}", "Authorization: Bearer (left out)"),
            (f"run --api-key={SECRET} --force", "run --api-key=(left out) --force"),
            (f'{{"password": "{SECRET}"}}', '{"password": (left out)'),
            (
                f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----",
                "-----BEGIN PRIVATE KEY-----(left out)-----END PRIVATE KEY-----",
            ),
        ):
            self.assertEqual(redactor.text(text), left)

    def test_what_stays(self) -> None:
        for text in (
            "node_inactive node 1: it announced its absence (freeze) (standing inactive, expected_ms 4000)",
            "adapter qmp hears unix:/run/guest.sock",
            "it ended with exit code 3",
            "key 'greeting' has version 4, the transaction expects version 1",
        ):
            self.assertEqual(Redactor().text(text), text)

    def test_words(self) -> None:
        """Longer ones first, short ones not at all; names of fields stay."""
        redactor = Redactor(["-c", SECRET, f"{SECRET}-and-more"])
        found = redactor.redact_json({SECRET: [f"a -c {SECRET}-and-more", 3, None, {"b": (SECRET, True)}]})
        self.assertEqual(found, {SECRET: ["a -c (left out)", 3, None, {"b": ["(left out)", True]}]})


class SettingsTests(unittest.SynchronousTestCase):
    """A configuration."""

    def setUp(self) -> None:
        (path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 8400, "rack", insecure=True)
        self.config: Config = load(path)

    def test_secrets(self) -> None:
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
        self.assertEqual(document["hooks"][0]["command"], ["/bin/tell", "(left out)", "(left out)"])
        self.assertEqual(document["adapters"][0]["options"], {"socket": "unix:q"})
        hidden = {"dsn": "(left out)", "pool": {"size": 3, "names": ["(left out)"]}}
        self.assertEqual(document["resource_managers"][0]["options"], hidden)

    def test_the_rest(self) -> None:
        """Is there, ready for JSON."""
        document, words = settings_of(self.config, ())
        self.assertEqual((json.loads(json.dumps(document))["listen"]["http"]["port"], words), (8412, []))
