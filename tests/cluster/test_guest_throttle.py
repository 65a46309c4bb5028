"""A node in a real QEMU guest hands over when an unannounced migration throttles it."""

from tests.cluster.guest_case import GuestCase
from tests.cluster.guest_throttle import THROTTLE_PERCENT
from tests.cluster.throttle import STARVED
from tests.tiers import exclusive, thorough


@thorough
@exclusive
class GuestThrottleTests(GuestCase):
    def test_master_under_auto_converge_reports_its_lack_of_cpu_and_hands_over(self) -> None:
        observed = self.observe("tests.cluster.guest_throttle")
        self.assertEqual(observed["master_before"], 1)
        self.assertEqual(observed["throttle_percent"], THROTTLE_PERCENT)
        self.assertIn("this node is short of CPU", observed["log"])
        self.assertIn(STARVED, observed["log"])
        self.assertEqual(observed["events"].count("master_changed"), 1)
