"""The description of the key-value rows that nodes of different versions compare."""

from twisted.trial import unittest

from txvbcast.kv.manager import KeyValueManager
from txvbcast.node.managers.row_checksums import row_fields
from txvbcast.wire.kv_values import StoredValue


class LayoutTests(unittest.TestCase):
    def test_description_equals_that_of_released_versions(self) -> None:
        self.assertEqual(row_fields(KeyValueManager), "('value', 'version', 'created', 'modified', 'count', 'lease')")

    def test_description_covers_every_field(self) -> None:
        self.assertEqual(len(StoredValue.__checksum_fields__), len(StoredValue.__struct_fields__))
