"""Tests of the parts of a store error's message."""

import pickle
from pathlib import Path

from twisted.trial import unittest

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.store.directory import DirectoryLock


class RemedyTests(unittest.SynchronousTestCase):
    def test_problem_keeps_a_path_with_a_semicolon_and_omits_the_remedy(self) -> None:
        directory = Path(self.mktemp()) / "a;b"
        directory.mkdir(parents=True)
        self.addCleanup(DirectoryLock.take(directory).release)
        error = self.assertRaises(StoreError, DirectoryLock.take, directory)
        self.assertIn(f"{directory} is in use", error.problem)
        self.assertEqual(str(error), f"{error.problem}; stop that process, or set another data_dir")

    def test_remedy_survives_pickling(self) -> None:
        error = pickle.loads(pickle.dumps(CorruptStore("entry 3 is corrupt", remedy="restore it")))
        self.assertEqual((str(error), error.problem), ("entry 3 is corrupt; restore it", "entry 3 is corrupt"))
