"""Tests of the dumps of a node that has several databases."""

from itertools import product
from types import SimpleNamespace

from twisted.trial import unittest

from txvbcast.node.databases.database_dumps import DatabaseDumps
from txvbcast.runtime.steps import finish

NAMES = ("a", "b", "c")
MANAGER = SimpleNamespace(has_streams=False)


class CaptureTests(unittest.SynchronousTestCase):
    def test_exactly_the_databases_that_changed_since_their_advance_dump_are_dumped_again(self) -> None:
        for changes in product((0, 1), repeat=len(NAMES)):
            calls, dumped = {name: SimpleNamespace(manager=MANAGER, changes=0) for name in NAMES}, []

            def call(name, method, calls=calls, dumped=dumped):
                dumped.append(name)
                yield from ()
                return b"%d" % calls[name].changes

            dumps = DatabaseDumps(SimpleNamespace(calls=calls, call=call))
            finish(dumps.capture_in_advance(NAMES))
            for name, count in zip(NAMES, changes, strict=True):
                calls[name].changes += count
            finish(dumps.capture(dumps.changed))
            self.assertEqual(dumps.captured, {name: b"%d" % calls[name].changes for name in NAMES})
            self.assertEqual(len(dumped), len(NAMES) + sum(changes))
