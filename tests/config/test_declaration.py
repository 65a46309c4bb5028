"""Tests of what follows from the declarations of settings."""

import re

import attrs
import yaml
from twisted.trial import unittest

from txvbcast.config import KvConfig
from txvbcast.config.comments import commented_settings
from txvbcast.config.declaration import Unconfigured, setting
from txvbcast.config.file import parse_section
from txvbcast.config.settings import CONFIG
from txvbcast.config.value_types import DURATION, SIZE
from txvbcast.errors import ConfigError

REQUIRED_KEYS = ("cluster", "node", "listen", "members", "data_dir", "security")


@attrs.frozen
class CacheConfig:
    size_bytes: int = setting("size", SIZE, 1024, "Size of the cache.")
    ttl_s: float = setting("ttl", DURATION, 1.0, "Lifetime of an item.")


class SectionTests(unittest.SynchronousTestCase):
    def test_declared_keys_are_parsed_and_unknown_ones_ignored(self) -> None:
        self.assertEqual(parse_section(CacheConfig, {"ttl": "2m", "newer": 1}, "peer"), CacheConfig(1024, 120.0))

    def test_malformed_value_is_reported_with_its_key(self) -> None:
        error = self.assertRaises(ConfigError, parse_section, CacheConfig, {"size": "1MB"}, "peer")
        self.assertIn("size: '1MB' has the unknown unit 'MB'", str(error))

    def test_every_setting_has_a_description(self) -> None:
        self.assertEqual([entry.key for entry in CONFIG.leaves() if not entry.setting.doc.endswith(".")], [])


class CommentTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.text = commented_settings(REQUIRED_KEYS, {})
        self.shown = yaml.safe_load(re.sub(r"(?m)^#(?! \S)", "", self.text))

    def test_every_optional_setting_is_shown_or_described(self) -> None:
        for entry in CONFIG.leaves():
            name, _, inner = entry.key.partition(".")
            if name in REQUIRED_KEYS:
                continue
            if entry.setting.is_obsolete:
                self.assertNotIn(inner or name, self.text)
            elif entry.setting.default is None or isinstance(entry.setting.default, Unconfigured):
                self.assertIn(f"# {entry.key} (", self.text)
            else:
                self.assertIn(inner or name, self.shown[name] if inner else self.shown)

    def test_only_values_that_differ_from_their_defaults_are_set(self) -> None:
        self.assertIsNone(yaml.safe_load(self.text))
        text = commented_settings(REQUIRED_KEYS, {"kv": KvConfig(history_bytes=1000)})
        self.assertEqual(yaml.safe_load(text), {"kv": {"history_bytes": 1000}})
