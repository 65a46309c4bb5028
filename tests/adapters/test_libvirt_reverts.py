"""The watcher reports a revert once: from libvirt's events, and with real libvirt and real nodes."""

import subprocess

from tests.adapters.libvirt_daemons import GUEST, guest_xml, libvirt
from tests.adapters.test_libvirt import LIFECYCLE, UUID, AdapterCase
from tests.adapters.watcher_case import WatcherCase
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import thorough

if libvirt:
    from txvbcast.adapters.libvirt.settings import watcher_settings
    from txvbcast.adapters.libvirt.tracker import ChangeTracker

#: The events of a revert, as libvirt 9.0 sends them.
STOPPED, STARTED, PAUSED, RESUMED, DEFINED = (5, 6), (2, 3), (3, 5), (4, 2), (0, 3)


class RevertEventTests(AdapterCase):
    def setUp(self):
        super().setUp()
        self.tracker = ChangeTracker(watcher_settings("test:///default", UUID), self.clock, self.sink)

    def begun(self, *events):
        """Send life cycle events, and return the kinds of the VM changes that they begin."""
        self.sink.calls.clear()
        for event in events:
            self.send_event(self.tracker, LIFECYCLE, *event)
        return [kind for kind, *_ in self.sink.of("begin")]

    def test_each_revert_is_reported_once_whether_or_not_the_guest_runs(self):
        for events in (
            (STOPPED, STARTED, RESUMED, DEFINED),
            (STOPPED, STARTED, RESUMED),  # a transient guest
            (STOPPED, DEFINED),
            (DEFINED,),
            (STARTED, RESUMED, DEFINED),
        ):
            self.assertEqual(self.begun(*events), ["revert"], events)
            self.assertEqual(self.sink.in_progress(), (), events)

    def test_revert_replaces_a_suspension_and_can_lead_to_one(self):
        self.assertEqual(self.begun((3, 0), STOPPED, STARTED, PAUSED, DEFINED), ["suspend", "revert", "suspend"])
        self.assertEqual(self.sink.in_progress(), (f"suspend {UUID}",))

    def test_revert_after_a_fault_is_reported_without_an_absence(self):
        self.assertEqual(self.begun((3, 2), STOPPED), ["revert"])
        self.assertEqual(self.sink.in_progress(), ())

    def test_restore_of_a_saved_state_is_no_revert(self):
        self.assertEqual(self.begun((3, 0), (5, 4), (2, 2), (4, 0)), ["suspend"])
        self.assertEqual(self.begun((3, 0), (5, 4), RESUMED, (2, 2)), ["suspend"])
        self.assertEqual(self.begun((2, 2), RESUMED), [])


@thorough
class RevertTests(WatcherCase):
    def revert(self):
        """Start a watcher and the guest of node 1, revert the guest, and return the watcher."""
        host, disk = self.host(), self.hosts / "disk.qcow2"
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", disk, "8M"], check=True)
        device = f"<disk><driver name='qemu' type='qcow2'/><source file='{disk}'/><target dev='vda'/></disk>"
        with host.connection() as connection:
            connection.defineXML(guest_xml().replace("</devices>", f"{device}</devices>")).create()
            guest = connection.lookupByName(GUEST)
            snapshot = guest.snapshotCreateXML("<domainsnapshot/>")
            watcher = self.watch(host)
            guest.revertToSnapshot(snapshot)
        return watcher

    def reverts_in_history(self):
        """Ask node 1 too, because it keeps running here."""
        histories = (self.cluster[k].api.get("/v1/inactive/history").objects("absences") for k in (1, 2, 3))
        return [each for history in histories for each in history if " revert" in each["source"]]

    def test_members_distrust_the_disk_and_the_history_names_the_revert(self):
        self.make()
        self.run_cluster()
        disk_id = self.cluster[1].status()["disk_id"]
        watcher = self.revert()
        self.wait_logged(watcher, "reported the revert", 2)
        self.wait_until("node 1 has a new disk ID", lambda: self.cluster[1].status()["disk_id"] != disk_id)
        self.wait_logged(watcher, "announced revert")
        self.wait_until("the history has it", self.reverts_in_history)
        self.wait_home()
        self.wait_until("node 1 votes", lambda: self.row()["voter"])
        self.assertEqual(watcher.log.count("the revert of"), 2, watcher.log)


@thorough
class ReleasedNodeTests(RevertTests):
    """The watcher reports to nodes of the last release."""

    def make(self):
        return super().make(program=tree_of(LAST_RELEASE))
