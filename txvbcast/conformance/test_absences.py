"""Cases for ``absences.md``: the three messages of an absence, and the timeouts that they change."""

from __future__ import annotations

from txvbcast.conformance.adapter import Go
from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.inbox import AtLeast
from txvbcast.wire.messages import Inactive


class AnnouncementTests(ConformanceCase):
    @checks("ABS-1", "ABS-2")
    def test_vm_change_is_announced_to_all_members_until_the_master_confirms_it(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        master.auto.standings = False

        cluster.adapter.begin(kind="snapshot", expected_s=30)
        for member in cluster.members.values():
            inactive = member.expect(Inactive, via="link", member=cluster.node_id, kind="snapshot")
        master.expect(Inactive, change_id=inactive.change_id, expected_ms=AtLeast(1), via="link")
        cluster.adapter.expect_none(Go)

        master.auto.standings = True
        cluster.adapter.expect(Go, confirmed=True)
        cluster.adapter.end()
        cluster.wait_normal()
