"""The comparison of a quota with a node's memory."""

import re

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.config.quota import check_quota

MIB, GIB = 1 << 20, 1 << 30


class QuotaTests(SynchronousTestCase):
    def test_default_quota_fits_a_machine_of_8_gb_but_not_twice(self) -> None:
        self.assertIsNone(check_quota(2 * GIB, 256 * MIB, 1, 7400 * MIB))
        self.assertIn("has only 7.2GiB", str(check_quota(2 * GIB, 256 * MIB, 2, 7400 * MIB)))

    def test_store_that_fits_only_until_it_needs_a_snapshot_gets_a_warning(self) -> None:
        self.assertIn("to receive a snapshot", str(check_quota(2 * GIB, 256 * MIB, 1, 3700 * MIB)))

    def test_node_without_a_quota_or_a_store_gets_no_warning(self) -> None:
        self.assertEqual([check_quota(0, GIB, 1, MIB), check_quota(GIB, GIB, 0, MIB)], [None, None])

    def test_suggested_settings_fit(self) -> None:
        for memory_mib in (200, 256, 1000, 2048, 16_000):
            for stores in (1, 3):
                warning = str(check_quota(16 * GIB, 256 * MIB, stores, memory_mib * MIB))
                sizes = {name: int(size) * MIB for name, size in re.findall(r"kv\.(\w+) to ([1-9]\d*)MiB", warning)}
                history_bytes = sizes.get("history_bytes", 256 * MIB)
                self.assertIsNone(check_quota(sizes["quota"], history_bytes, stores, memory_mib * MIB))

    def test_no_quota_is_suggested_if_an_empty_node_barely_fits(self) -> None:
        self.assertTrue(str(check_quota(GIB, MIB, 1, 128 * MIB)).endswith("; add memory"))
