"""The decisions of ``vbcast watch libvirt``, with scripted nodes on virtual time.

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

from tests import ROOT
from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from txvbcast.adapters.platform_adapter import LIMIT_S, PROXY_KINDS
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.api.http.parsing import SOURCE_CHARS_MAX
from txvbcast.cli.watch import parse_pairs
from txvbcast.node.absence.extension import JOB_STEP_S
from txvbcast.watcher.absence import END_RETRY_S, HEDGE_S, LATE_S
from txvbcast.watcher.cluster import WatchedCluster
from txvbcast.watcher.guests import WatchedGuests
from txvbcast.watcher.sink import END_AGAIN_S
from txvbcast.watcher.sources import DEFAULT_URI, host_label, is_watcher, source_of

SUSPENSION = "libvirt-watcher suspend"
UNREACHABLE, UNANSWERED = CommandError("unreachable", "refused"), CommandError("outcome-unknown", "no response")


class Hung(Exception):
    """The node keeps the request, until the test decides its result."""


@attrs.define
class ScriptedApi:
    """The client of one node, which records the requests in its test."""

    test: "WatcherCase"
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
        self.test.requests.append((method, self.url, (body or query)["source"]))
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
        expected = {"kind": "suspend", "member": 1, "source": SUSPENSION, "facts": {}, "keep_vote": True}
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
        self.assertEqual(self.ended_sources(), {*self.OWN, SUSPENSION})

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
        self.assertEqual(self.requests, [("DELETE", "2", SUSPENSION)])

    def test_end_is_repeated_only_for_own_sources_that_status_still_shows(self):
        self.start_running()
        others = ("operator", "libvirt", source_of("libvirt", "snapshot", "host2"))
        for source in (*others, SUSPENSION):
            self.rows[1] = {"standing": "inactive", "source": f"node 3: {source} [hypervisor]"}
            self.advance(END_AGAIN_S)
            self.poll()
            self.poll()
        self.assertEqual(self.requests, [("DELETE", "2", SUSPENSION)])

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
        self.assertIn("install python3-libvirt", ran.stderr)

    def test_sources_differ_between_daemons_and_fit_into_request(self):
        daemons = [(name, uri) for name in ("a", "a[", "a-", "h" * 64, "h" * 63) for uri in (DEFAULT_URI, "test:///")]
        sources = {source_of("libvirt", "migrate_out", host_label(*each)) for each in daemons}
        self.assertEqual(len(sources), len(daemons))
        for source in sources:
            self.assertLessEqual(len(source), SOURCE_CHARS_MAX)
            self.assertNotIn("[", source)
            self.assertTrue(is_watcher(f"node 2: {source} [hypervisor]"))

    def test_sources_stay_the_same_between_versions(self):
        self.assertEqual(source_of("libvirt", "suspend", "host1"), "libvirt-watcher suspend")
        self.assertEqual(
            source_of("libvirt", "snapshot", host_label("host1", DEFAULT_URI)), "libvirt-watcher host1 snapshot"
        )
