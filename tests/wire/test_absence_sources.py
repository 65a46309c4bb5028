"""Tests of reading the fields that the source of an absence encodes."""

from twisted.trial import unittest

from txvbcast.watcher.sources import PLATFORM_KINDS, source_of
from txvbcast.wire.absence_sources import Origin, owned_source, parse_source, proxy_source


class ParseTests(unittest.SynchronousTestCase):
    def test_proxy_and_owner_are_separated_from_the_given_source(self) -> None:
        for owner in ("eve", "e[v]e", "a [b", "x\ny"):
            requested = owned_source("backup", owner)
            self.assertEqual(parse_source(requested), Origin(False, requested, "backup", owner, False, False))
            self.assertEqual(
                parse_source(proxy_source(12, requested)), Origin(True, requested, "backup", owner, False, False)
            )

    def test_other_text_is_only_a_given_source(self) -> None:
        for source in ("", "self", "node two: backup", "my node 2: backup", "nightly revert", "bird-watcher 1 revert"):
            self.assertEqual(parse_source(source), Origin(False, source, source, "", False, False))

    def test_every_source_of_a_watcher_is_recognized_and_only_a_revert_as_one(self) -> None:
        for platform, kinds in PLATFORM_KINDS.items():
            for kind in kinds:
                given = source_of(platform, kind, "revert" if platform == "libvirt" else "")  # the host's name
                for source in (given, owned_source(given, "eve"), proxy_source(2, owned_source(given, "eve"))):
                    origin = parse_source(source)
                    self.assertEqual(
                        (origin.given, origin.is_watcher, origin.is_revert), (given, True, kind == "revert")
                    )
