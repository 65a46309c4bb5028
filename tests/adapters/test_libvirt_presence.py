"""What the libvirt adapter reports to a watcher's sink about its guest's presence."""

from zope.interface import implementer

from tests.adapters.libvirt_daemons import libvirt
from tests.adapters.recording_sink import RecordingSink
from tests.adapters.test_libvirt import LIFECYCLE, UUID, AdapterCase, FakeDomain
from txvbcast.adapters.guest_sink import IGuestSink

if libvirt:
    from txvbcast.adapters.libvirt.connection import GuestState, LibvirtConnection
    from txvbcast.adapters.libvirt.settings import watcher_settings
    from txvbcast.adapters.libvirt.threads import EventQueue
    from txvbcast.adapters.libvirt.tracker import ChangeTracker

DESTROYED, SAVED, RESUMED = (5, 1), (5, 4), (4, 0)


@implementer(IGuestSink)
class PresenceSink(RecordingSink):
    def __init__(self):
        super().__init__()
        self.reconciliations = []

    def reconciled(self, guest):
        self.reconciliations.append(guest)


class PresenceTests(AdapterCase):
    def setUp(self):
        super().setUp()
        self.sink = PresenceSink()
        self.tracker = ChangeTracker(watcher_settings("test:///default", UUID), self.clock, self.sink)

    def test_each_poll_reports_presence_unless_guest_is_busy(self):
        other = self.guest(uuid="other", name="other")
        for guests in ([self.guest()], [self.guest(job=None)], [self.guest(paused=True)], [other]):
            self.poll(self.tracker, *guests)
        self.assertEqual(self.sink.reconciliations, ["running", "paused", "gone"])

    def test_poll_that_an_event_has_overtaken_reports_nothing(self):
        self.tracker.on_guest_list([], {f"migrate_in {UUID}"})
        self.tracker.on_guest_state(self.guest(), {f"suspend {UUID}"})
        self.assertEqual(self.sink.reconciliations, [])

    def test_stop_and_next_start_are_reported_without_a_poll(self):
        for event in (RESUMED, SAVED, DESTROYED, RESUMED, RESUMED):
            self.send_event(self.tracker, LIFECYCLE, *event)
        self.assertEqual(self.sink.reconciliations, ["gone", "running"])

    def test_guest_in_shutdown_is_not_taken_for_paused(self):
        connection = LibvirtConnection("", 1.0, EventQueue(None, print))
        shutting_down = FakeDomain(libvirt.VIR_DOMAIN_PAUSED_SHUTTING_DOWN)
        for domain in (
            FakeDomain(1, libvirt.VIR_DOMAIN_SHUTDOWN),
            FakeDomain(1, libvirt.VIR_DOMAIN_SHUTOFF),
            shutting_down,
        ):
            domain.jobStats = lambda flags: {"type": 0}
            connection._domains = {UUID: domain}
            self.assertEqual(self.poll(self.tracker, connection.inspect(GuestState(UUID, "web1"))), [])
