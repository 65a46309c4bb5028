"""The decisions of ``vbcast watch``, with scripted nodes on virtual time.

``tests/adapters/test_libvirt_watcher.py`` runs it with real libvirt and real nodes.
"""

import json
import subprocess
import sys
from contextlib import nullcontext

import attrs
from twisted.internet.defer import Deferred, execute
from twisted.internet.task import Clock
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests import ROOT
from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from txvbcast.adapters import kubevirt, proxmox, vcenter
from txvbcast.adapters.guest_sink import IGuestSink
from txvbcast.adapters.platform_adapter import LIMIT_S, PROXY_KINDS
from txvbcast.adapters.sink import CHANGES_MAX
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.api.http.parsing import SOURCE_CHARS_MAX
from txvbcast.cli.watch import parse_pairs
from txvbcast.config import CHANGE_KINDS
from txvbcast.node.absence.extension import JOB_STEP_S
from txvbcast.watcher.absence import END_AGAIN_S, END_RETRY_S, HEDGE_S, LATE_S
from txvbcast.watcher.cluster import WatchedCluster
from txvbcast.watcher.guests import WatchedGuests
from txvbcast.watcher.sources import DEFAULT_URI, PLATFORM_KINDS, host_label, source_of
from txvbcast.wire.absence_sources import parse_source

SUSPENSION, REVERT = "libvirt-watcher suspend", "libvirt-watcher host1 revert"
UNREACHABLE, UNANSWERED = CommandError("unreachable", "refused"), CommandError("outcome-unknown", "no response")


class Hung(Exception):
    """The node keeps the request, until the test decides its result."""


@attrs.define
class ScriptedApi:
    """The client of one node, which records the requests in its test."""

    test: WatcherCase
    url: str

    def persistent(self):
        return nullcontext(self)

    def for_address(self, address):
        return ScriptedApi(self.test, address)

    def get(self, path, wait_s):
        if self.url in self.test.down:
            raise UNREACHABLE
        members = [{"node_id": k, "name": f"node{k}", "http": str(k), **row} for k, row in self.test.rows.items()]
        status = {"node_id": self.test.aliases.get(self.url) or int(self.url), "state": "normal", "members": members}
        return self._response({**status, "quorum": {"ok": True}, **self.test.statuses.get(self.url, {})})

    def send(self, method, path, query, body, wait_s):
        if self.url in self.test.down:
            raise UNREACHABLE
        self.test.requests.append((method, self.url, (body or query).get("source")))
        self.test.bodies.append(body)
        if failure := self.test.failures.get((method, self.url)):
            raise failure
        return self._response({"key": "1.1.1.1.1.1", "state": self.test.key_state, "ended": True})

    def _response(self, document):
        return ApiResponse(self.url, {}, json.dumps(document).encode(), False)


class WatcherCase(unittest.TestCase):
    """A watcher for the guests of nodes 1 and 2. Node ``k`` has the address ``str(k)``."""

    platform, host = "libvirt", "host1"

    def setUp(self):
        self.clock = Clock()
        self.rows = {k: {"standing": "normal"} for k in (1, 2, 3, 4)}
        self.down, self.failures, self.statuses, self.aliases = set(), {}, {}, {}
        self.requests, self.bodies, self.hung = [], [], []
        self.key_state = "held"
        self.logged = self.enterContext(capturedLogs())

    def start(self, given="1"):
        self.cluster = WatchedCluster([ScriptedApi(self, given)], self.clock, self.run_request)
        self.cluster.poll()
        self.advance(0)
        self.sinks = WatchedGuests(self.cluster, self.platform, self.host, {"web1": "node1", "web2": "node2"}).sinks
        self.sink = self.sinks["web1"]

    def start_running(self, given="1"):
        self.start(given)
        self.poll()
        self.sent()

    def run_request(self, call):
        result = Deferred()

        def finish(outcome):
            if isinstance(getattr(outcome, "value", None), Hung):
                self.hung.append(result)
            else:
                self.clock.callLater(0, result.callback, outcome)

        execute(call).addBoth(finish)
        return result

    def advance(self, seconds, step_s=0.1):
        self.clock.pump([0] + [step_s] * round(seconds / step_s))

    def poll(self, is_here=True, is_paused=False):
        self.sink.reconciled("gone" if not is_here else "paused" if is_paused else "running")
        self.advance(0)

    def begin(self, kind="suspend", facts=None, member=1):
        self.sinks[f"web{member}"].begin(kind, facts or {}, f"{kind} uuid{member}", holdable=False)
        self.advance(0)

    def end(self, kind="suspend"):
        self.sink.end(f"{kind} uuid1", "done")
        self.advance(0)

    def sent(self):
        """Return the method and the node of each request since the last call."""
        requests, self.requests = self.requests, []
        return [f"{method} {node}" for method, node, _ in requests]

    def ended_sources(self):
        return {source for method, _, source in self.requests if method == "DELETE"}

    def lines(self, text):
        return [line for line in map(formatEvent, self.logged) if text in line]


class AnnouncingTests(WatcherCase):
    def test_pause_is_announced_at_once_through_another_node_and_ended_there(self):
        self.start_running()
        self.begin(facts={"memory_bytes": 1 << 30, "bandwidth_bytes_per_s": 1 << 30})
        expected = {"kind": "suspend", "member": 1, "source": SUSPENSION, "facts": {}}
        self.assertEqual(self.bodies[-1], {**expected, "wait_ms": 1, "on_timeout": "announce"})
        self.advance(600, step_s=60)
        self.end()
        self.poll()
        self.advance(10)
        self.assertEqual(self.sent(), ["POST 2", "DELETE 2"])

    def test_guest_concerned_is_never_used(self):
        self.start_running()
        self.down = {"2", "3", "4"}
        self.begin()
        self.advance(5)
        self.end()
        self.advance(5)
        self.assertEqual(self.sent(), [])

    def test_node_that_missed_its_poll_does_not_delay_announcement(self):
        self.start_running()
        self.down = {"2"}
        self.advance(2)
        self.down, self.failures["POST", "2"] = set(), Hung()
        self.begin()
        self.assertEqual(self.sent(), ["POST 3"])

    def test_nodes_without_quorum_or_in_paused_guest_come_last(self):
        self.statuses["3"] = {"quorum": {"ok": False}}
        self.start_running()
        self.begin(member=2)
        self.begin(member=1)
        self.assertEqual(self.sent(), ["POST 1", "POST 4"])

    def test_advertised_address_is_preferred_to_load_balancer(self):
        self.aliases["balancer"] = 2
        self.start_running("balancer")
        self.begin()
        self.assertEqual(self.sent(), ["POST 2"])

    def test_address_that_leads_to_another_cluster_is_not_used(self):
        self.statuses["2"] = {"cluster_id": "other"}
        self.start_running()
        self.begin()
        self.assertEqual(self.sent(), ["POST 3"])

    def test_new_members_are_followed_and_removed_ones_forgotten(self):
        self.start_running()
        self.rows = {1: self.rows[1], 5: {"standing": "normal"}}
        self.advance(3)
        self.assertEqual([each.node_id for each in self.cluster.endpoints], [1, 5])
        self.assertEqual(len(self.lines("'web2' (member node2): the cluster has no such member")), 1)
        self.begin()
        self.assertEqual(self.sent(), ["POST 5"])

    def test_slow_node_is_overtaken_and_gets_its_own_end(self):
        self.start_running()
        self.failures["POST", "2"] = Hung()
        self.begin()
        self.advance(HEDGE_S)
        self.end()
        self.assertEqual(self.sent(), ["POST 2", "POST 3", "DELETE 3"])
        self.down = {"2"}
        self.advance(2)
        self.hung.pop().errback(UNANSWERED)
        self.advance(60)
        self.assertEqual(self.sent(), ["DELETE 3"])
        self.down = set()
        self.advance(60)
        self.assertEqual(self.sent(), ["DELETE 2"])

    def test_announcement_is_retried_only_while_operation_lasts(self):
        self.start_running()
        self.failures = {("POST", k): UNANSWERED for k in "234"}
        self.begin()
        self.advance(3)
        self.assertGreater(self.sent().count("POST 2"), 1)
        self.assertEqual(len(self.lines("cannot announce")), 1)
        self.end()
        self.advance(10)
        self.assertEqual(sorted(self.sent()), ["DELETE 2", "DELETE 3", "DELETE 4"])

    def test_saved_guest_is_not_announced_later(self):
        """It may be running on another host by then."""
        self.start_running()
        self.down = {"2", "3", "4"}
        self.begin()
        self.poll(is_here=False)
        self.down = set()
        self.advance(10)
        self.assertEqual(self.sent(), [])

    def test_nothing_is_announced_or_extended_while_libvirt_is_lost(self):
        self.start_running()
        self.begin("snapshot")
        self.sent()
        self.sink.lost("gone")
        self.advance(10)
        self.sink.connected("here")
        self.advance(10)
        self.assertEqual(self.sent(), [])
        self.poll(is_paused=True)
        self.assertEqual(self.sent(), ["PATCH 2"])

    def check_late_announcement(self, after_s, expected):
        self.start_running()
        self.down = {"2", "3", "4"}
        self.begin()
        self.rows[1] = {"standing": "failed"}
        self.advance(after_s)
        self.down = set()
        self.advance(10)
        self.assertEqual(self.sent(), expected)

    def test_pause_is_still_announced_soon_after_it_has_made_member_fail(self):
        self.check_late_announcement(5, ["POST 2"])

    def test_pause_is_not_announced_long_after_it_has_made_member_fail(self):
        self.check_late_announcement(LATE_S, [])

    def test_member_that_has_failed_before_is_announced_only_once_it_is_back(self):
        self.rows[1] = {"standing": "failed"}
        self.start_running()
        self.begin("migrate_out")
        self.advance(10)
        self.assertEqual(self.sent(), [])
        self.rows[1] = {"standing": "normal"}
        self.advance(2)
        self.assertEqual(self.sent(), ["POST 2", "PATCH 2"])

    def test_member_that_has_just_returned_is_announced_at_once(self):
        self.rows[1] = {"standing": "failed"}
        self.start_running()
        self.rows[1] = {"standing": "normal"}
        self.begin()
        self.assertEqual(self.sent(), ["POST 2"])

    def test_only_unannounced_silence_of_node_is_warned_of(self):
        self.start_running()
        self.rows[2] = {"standing": "inactive"}
        self.advance(2)
        self.down = {"2", "3"}
        self.advance(5)
        warnings = [each["url"] for each in self.logged if each["log_level"] is LogLevel.warn]
        self.assertEqual(warnings, ["3"])

    def test_revoked_token_is_logged_once(self):
        self.start_running()
        self.failures = {("POST", k): CommandError("unauthenticated", "unknown token") for k in "234"}
        self.begin()
        self.advance(10)
        (line,) = self.lines("cannot announce")
        self.assertIn("unknown token", line)


class ExtensionTests(WatcherCase):
    def test_migration_is_extended_up_to_limit_and_not_announced_again(self):
        self.start_running()
        self.begin("migrate_out")
        self.advance(LIMIT_S - JOB_STEP_S - 10, step_s=10)
        self.assertEqual(self.sent().count("POST 2"), 1)
        self.advance(10, step_s=1)
        self.assertEqual(set(self.sent()), {"PATCH 2"})
        self.advance(120, step_s=10)
        self.assertEqual((self.sent(), self.sink.in_progress()), ([], ("migrate_out uuid1",)))
        self.end("migrate_out")
        self.assertEqual(self.sent(), ["DELETE 2"])

    def test_restart_does_not_move_limit(self):
        self.rows[1] = {"standing": "inactive", "absent_ms": round(LIMIT_S * 1000)}
        self.start()
        self.begin("migrate_out")
        self.assertEqual(self.sent(), [])

    def test_absence_that_has_expired_or_was_ended_is_not_announced_again(self):
        self.start_running()
        for self.key_state in ("expired", "ended"):
            self.begin("snapshot")
            self.advance(60)
            self.end("snapshot")
            self.assertEqual(self.sent(), ["POST 2", "PATCH 2", "DELETE 2"])

    def test_another_node_takes_over_from_one_that_is_down(self):
        self.start_running()
        self.begin("migrate_out")
        self.sent()
        self.down = {"2"}
        self.advance(3)
        self.assertEqual(self.sent(), ["POST 3", "PATCH 3"])

    def test_node_that_has_restarted_gets_new_announcement(self):
        self.start_running()
        self.begin("migrate_out")
        self.sent()
        self.key_state = "orphaned"
        self.advance(2.2)
        self.assertEqual(self.sent()[:2], ["PATCH 2", "POST 2"])


class EndingTests(WatcherCase):
    OWN = frozenset(source_of("libvirt", kind, "host1") for kind in PROXY_KINDS)

    def test_start_ends_all_absences_of_running_guest(self):
        self.start()
        self.poll()
        self.assertEqual(self.ended_sources(), {*self.OWN, SUSPENSION, REVERT})

    def test_start_keeps_suspension_of_guest_that_may_be_saved(self):
        self.start()
        self.poll(is_here=False)
        self.assertEqual(self.ended_sources(), self.OWN)

    def test_start_ends_nothing_while_guest_is_busy(self):
        self.start()
        self.sink.connected("here")
        self.advance(60)
        self.assertEqual(self.sent(), [])

    def test_start_keeps_operations_that_last(self):
        self.start()
        self.begin("snapshot")
        self.begin("suspend")
        self.sink.reconciled("paused")
        self.advance(2)
        self.assertEqual(self.ended_sources(), self.OWN - {source_of("libvirt", "snapshot", "host1")})

    def test_start_does_not_announce_suspension_again(self):
        for standing in ("inactive", "failed"):
            self.rows[1] = {"standing": standing}
            self.start()
            self.begin()
            self.advance(10)
            self.assertEqual(self.sent(), [])

    def test_suspension_from_another_host_ends_once_guest_runs_here(self):
        self.start()
        self.poll(is_here=False)
        self.sent()
        self.poll(is_paused=True)
        self.assertEqual(self.sent(), [])
        self.poll()
        self.poll()
        self.assertEqual(self.requests, [("DELETE", "2", SUSPENSION), ("DELETE", "2", REVERT)])

    def watch_absence(self, kind, absent_s):
        """Let the guest run for 20 s while its member is listed as inactive, initially since ``absent_s``."""
        for passed_s in range(20):
            self.rows[1] = {"standing": "inactive", "kind": kind, "absent_ms": (absent_s + passed_s) * 1000}
            self.advance(1, step_s=1)
            self.poll()

    def test_end_is_repeated_while_status_shows_the_same_absence(self):
        self.start_running()
        self.advance(END_AGAIN_S, step_s=1)
        self.poll()
        self.begin()
        self.end()
        self.sent()
        self.watch_absence("suspend", absent_s=10)
        self.assertEqual(self.requests, [("DELETE", "2", SUSPENSION)] * round(20 / END_AGAIN_S))

    def test_late_announcement_of_an_earlier_process_is_ended_if_its_source_names_this_host(self):
        own = "libvirt-watcher host1 snapshot"
        for source, ends in ((own, [("DELETE", "2", own)]), ("libvirt-watcher host2 snapshot", []), (SUSPENSION, [])):
            self.rows[1] = {"standing": "normal"}
            self.start_running()
            self.advance(60, step_s=10)
            self.poll()
            self.rows[1] = {"standing": "inactive", "source": f"node 3: {source} [hypervisor]", "absent_ms": 0}
            for _ in range(3):
                self.advance(1)
                self.poll()
            self.assertEqual(self.requests, ends)

    def test_end_is_not_repeated_for_another_kind(self):
        self.start_running()
        self.watch_absence("reboot", absent_s=10)
        self.assertEqual(self.sent(), [])

    def test_copy_that_keeps_running_ends_no_suspension_of_the_real_guest(self):
        for idle_s in (0, 60):
            self.rows[1] = {"standing": "normal"}
            self.start_running()
            self.advance(idle_s, step_s=10)
            self.sink.lost("gone")
            self.poll()
            self.watch_absence("suspend", absent_s=0)
            self.assertEqual(self.sent(), [])

    def test_end_waits_for_announcement_of_next_operation(self):
        self.start_running()
        self.begin("suspend")
        self.failures["POST", "2"] = Hung()
        self.sink.begin("migrate_out", {}, "migrate_out uuid1", holdable=False, member=1)
        self.end("suspend")
        self.assertEqual(self.sent(), ["POST 2", "POST 2"])
        self.hung.pop().callback({"key": "k"})
        self.assertEqual(self.sent(), ["PATCH 2", "DELETE 2"])

    def test_pause_is_announced_again_after_late_end_of_previous_one(self):
        self.start_running()
        self.begin()
        self.failures["DELETE", "2"] = Hung()
        self.end()
        self.begin()
        self.assertEqual(self.sent(), ["POST 2", "DELETE 2", "POST 3"])
        self.hung.pop().callback({"ended": True})
        self.advance(10)
        self.assertEqual(self.sent(), ["POST 2"])

    def test_undelivered_end_never_ends_next_pause(self):
        self.start_running()
        self.begin()
        self.down = {"2", "3", "4"}
        self.end()
        self.begin()
        self.down = set()
        self.advance(10)
        self.assertEqual(self.sent(), ["POST 2", "POST 2"])

    def test_node_that_was_down_gets_no_end_of_suspension_after_guest_has_left(self):
        """The guest may be suspended on another host by then, under the same source."""
        self.start_running()
        self.begin()
        self.down = {"2"}
        self.advance(2)
        self.end()
        self.poll(is_here=False)
        self.down = set()
        self.advance(10)
        self.assertEqual(self.sent(), ["POST 2", "DELETE 3"])

    def test_end_is_given_up_after_limit(self):
        self.start_running()
        self.begin()
        self.down = {"2", "3", "4"}
        self.end()
        self.advance(END_RETRY_S + 60, step_s=60)
        self.down = set()
        self.advance(10)
        self.assertEqual(self.sent(), ["POST 2"])


class ShutdownTests(WatcherCase):
    def test_nothing_is_announced_during_or_after_announced_shutdown(self):
        for shutdown, kind in [("reboot", "suspend"), ("redeploy", "snapshot"), ("redeploy", "migrate_out")]:
            self.rows[1] = {"standing": "inactive", "kind": shutdown}
            self.start_running()
            self.begin(kind)
            self.advance(5)
            self.rows[1] = {"standing": "failed"}
            self.advance(5)
            self.assertEqual(self.sent(), [])

    def test_migration_is_not_extended_during_reboot_and_is_announced_again_after_it(self):
        self.start_running()
        self.begin("migrate_out")
        self.sent()
        self.rows[1] = {"standing": "inactive", "kind": "reboot"}
        self.advance(10)
        self.assertEqual(self.sent(), [])
        self.rows[1] = {"standing": "normal"}
        self.advance(1.5)
        self.assertEqual(self.sent(), ["POST 2", "PATCH 2"])

    def test_guest_that_is_started_paused_and_destroyed_causes_no_request(self):
        """The latest status may be older than the member's announcement of its shutdown."""
        self.start_running()
        self.poll(is_here=False)
        self.begin()
        self.poll(is_paused=True)
        self.advance(5)
        self.sink.end("suspend uuid1", "failed")
        self.advance(5)
        self.assertEqual(self.sent(), [])

    def test_paused_guest_that_has_arrived_by_migration_is_announced(self):
        self.start_running()
        self.poll(is_here=False)
        self.begin("migrate_in")
        self.begin()
        self.assertIn(("POST", "2", SUSPENSION), self.requests)

    def test_paused_guest_that_has_arrived_while_libvirt_was_lost_is_announced(self):
        self.start_running()
        self.poll(is_here=False)
        self.sink.lost("gone")
        self.begin()
        self.assertEqual(self.sent(), ["POST 2"])


class RevertTests(WatcherCase):
    def test_guest_that_is_reverted_to_a_paused_state_is_announced(self):
        """libvirt does not list the guest in the middle of a revert."""
        self.start_running()
        self.sink.begin("revert", {}, "revert uuid1", False)
        self.poll(is_here=False)
        self.end("revert")
        self.begin()
        self.assertIn(("POST", "2", SUSPENSION), self.requests)

    def test_suspension_from_another_host_ends_once_reverted_guest_runs_here(self):
        self.start()
        self.poll(is_here=False)
        self.begin("revert")
        self.end("revert")
        self.poll()
        self.assertIn(SUSPENSION, self.ended_sources())


class CopyingTests(WatcherCase):
    def flags(self, kind):
        """Return the node and the flags of each announcement of a new operation, and end that operation."""
        self.requests, self.bodies = [], []
        self.begin(kind)
        posts = [(node, body) for (_, node, _), body in zip(self.requests, self.bodies, strict=True) if body]
        self.end(kind)
        return [(node, *(flag for flag in ("copying", "during_copies") if body.get(flag))) for node, body in posts]

    def test_only_migrations_are_copies_and_only_destination_has_turn(self):
        self.start_running()
        self.assertEqual(self.flags("migrate_out"), [("2", "copying")])
        self.assertEqual(self.flags("migrate_in"), [("2", "copying", "during_copies")])
        self.assertEqual([self.flags("snapshot"), self.flags("suspend")], [[("2",)], [("2",)]])


class SinkTests(WatcherCase):
    platform, host = "vcenter", ""

    def test_sink_provides_interface(self):
        self.start()
        self.assertTrue(verifyObject(IGuestSink, self.sink))

    def test_every_kind_is_announced_as_copy_and_unknown_kind_is_ignored(self):
        self.start_running()
        for kind in (*CHANGE_KINDS, "unknown"):
            self.begin(kind)
        announced = [(body["source"], body["copying"]) for body in self.bodies if body]
        self.assertEqual(announced, [(f"vcenter-watcher {kind}", True) for kind in CHANGE_KINDS])
        self.assertTrue(all(parse_source(f"node 2: {source} [hypervisor]").is_watcher for source, _ in announced))

    def test_start_ends_leftovers_of_each_kind_that_adapter_reports(self):
        for module in (proxmox, vcenter, kubevirt):
            (kinds,) = {
                each.kinds for each in vars(module).values() if hasattr(each, "operations") and hasattr(each, "kinds")
            }
            self.platform, self.requests = module.__name__.rpartition(".")[2], []
            self.assertEqual(PLATFORM_KINDS[self.platform], kinds)
            self.start()
            self.poll()
            self.assertEqual(self.ended_sources(), {f"{self.platform}-watcher {kind}" for kind in kinds})

    def test_overlapping_operations_of_one_kind_share_one_absence(self):
        self.start_running()
        for source_id in ("first", "second"):
            self.sink.begin("snapshot", {}, source_id, False)
            self.advance(0)
        self.sink.end("first", "done")
        self.advance(0)
        self.assertEqual((self.sent(), self.sink.in_progress()), (["POST 2", "PATCH 2"], ("second",)))
        self.sink.end("second", "done")
        self.advance(0)
        self.assertEqual(self.sent(), ["DELETE 2"])

    def test_duplicate_and_unknown_reports_are_ignored(self):
        self.start_running()
        self.sink.update("unknown", {})
        self.sink.end("unknown", "done")
        self.sink.begin("snapshot", {}, "task", False, 5)
        self.sink.end("task", "done", 5)
        self.sink.end("task", "exploded")
        self.assertEqual(self.sink.in_progress(), ("task",))
        self.sink.end("task", "done", 6)
        self.sink.begin("snapshot", {}, "task", False, 5)
        self.assertEqual(self.sink.in_progress(), ())
        self.sink.begin("snapshot", {}, "task", False, 7)
        self.assertEqual(self.sink.in_progress(), ("task",))

    def test_full_sink_ignores_new_changes_until_one_ends(self):
        self.start_running()
        for number in range(CHANGES_MAX + 1):
            self.sink.begin("snapshot", {}, str(number), False)
        self.assertEqual(len(self.sink.in_progress()), CHANGES_MAX)
        self.sink.end("0", "done")
        self.sink.begin("snapshot", {}, "last", False)
        self.assertEqual(self.sink.in_progress()[-1], "last")

    def test_unknown_member_is_logged_once_and_watched_as_soon_as_it_exists(self):
        del self.rows[1]
        self.start("2")
        self.begin("snapshot", member=1)
        self.begin("snapshot", member=2)
        self.advance(10)
        self.assertEqual([body["member"] for body in self.bodies if body], [2])
        (line,) = self.lines("no such member")
        self.assertIn("guest 'web1' (member node1)", line)
        self.rows[1] = {"standing": "normal"}
        self.advance(2)
        self.assertEqual([body["member"] for body in self.bodies if body], [2, 1])

    def test_suspension_that_is_found_before_any_node_responds_is_judged_later(self):
        for standing, expected in [("inactive", []), ("normal", ["POST 2"])]:
            self.platform, self.down, self.rows[1] = "libvirt", set("1234"), {"standing": standing}
            self.start()
            self.begin()
            self.advance(3)
            self.down = set()
            self.advance(1.5)
            self.assertEqual([each for each in self.sent() if "POST" in each], expected)
        self.assertEqual(self.lines("no such member"), [])

    def test_problem_that_all_guests_share_is_logged_once(self):
        self.start()
        for sink in [*self.sinks.values()] * 2:
            sink.lost("no route")
        self.assertEqual(self.lines("cannot watch"), ["cannot watch vcenter: no route"])


class ArgumentTests(unittest.TestCase):
    def test_uuid_is_converted_to_libvirts_spelling(self):
        uuid = "6695eb01-f6a4-8304-79aa-97f2502e193f"
        self.assertEqual(parse_pairs([f"{uuid.upper()}=node1", "Web-2=2"]), {uuid: "node1", "Web-2": "2"})

    def test_malformed_pairs_are_rejected(self):
        for pairs, text in [
            ([], "Missing argument"),
            (["web1"], "expected a pair such as web1=node1, got 'web1'"),
            (["=node1"], "got '=node1'"),
            (["web1="], "got 'web1='"),
            (["web1=node1", "web1=node2"], "guest 'web1' is listed twice"),
            (["--uri", "", "web1=node1"], "expected a URI"),
        ]:
            result = vbcast("watch", "libvirt", "--node", "127.0.0.1:1", *pairs, code=ExitCode.USAGE)
            self.assertIn(text, result.output)

    def test_missing_module_is_reported_with_remedy(self):
        program = "import sys; sys.modules['libvirt'] = None; from txvbcast.cli.main import main; sys.exit(main())"
        words = [sys.executable, "-c", program, "watch", "libvirt", "--node", "127.0.0.1:1", "web1=node1"]
        ran = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(ran.returncode, ExitCode.USAGE)
        self.assertIn("install libvirt0 for the Debian package, or else libvirt-python", ran.stderr)

    def test_sources_differ_between_daemons_and_fit_into_request(self):
        daemons = [(name, uri) for name in ("a", "a[", "a-", "h" * 64, "h" * 63) for uri in (DEFAULT_URI, "test:///")]
        sources = {source_of("libvirt", "migrate_out", host_label(*each)) for each in daemons}
        self.assertEqual(len(sources), len(daemons))
        for source in sources:
            self.assertLessEqual(len(source), SOURCE_CHARS_MAX)
            self.assertNotIn("[", source)
            self.assertTrue(parse_source(f"node 2: {source} [hypervisor]").is_watcher)

    def test_sources_stay_the_same_between_versions(self):
        self.assertEqual(source_of("libvirt", "suspend", "host1"), "libvirt-watcher suspend")
        self.assertEqual(
            source_of("libvirt", "snapshot", host_label("host1", DEFAULT_URI)), "libvirt-watcher host1 snapshot"
        )
