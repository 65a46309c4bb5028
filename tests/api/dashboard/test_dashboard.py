"""Tests of the dashboard's files and update stream, over loopback against a fake node."""

import json
import re
from collections import Counter
from operator import itemgetter
from typing import Any

import attrs
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from twisted.internet import reactor
from twisted.internet.task import Clock
from twisted.internet.threads import deferToThread

from tests.api.fake_node import FakeNode
from tests.api.http.http_case import HttpCase, Raw
from tests.api.users_case import UsersCase, allow
from tests.cluster.browser import chromium
from tests.patience import WAIT_S
from tests.polling import until
from tests.tiers import extended
from txvbcast.api.dashboard import live, timeline
from txvbcast.api.dashboard.recent_events import RecentEvents
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http import dashboard_stream
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners.http_channel import ApiChannel
from txvbcast.node.metrics import BOUNDS_S, NodeMetrics
from txvbcast.security.access import LOCAL, NOBODY, AuthContext, Credential, CredentialKind, Trust, Unauthenticated
from txvbcast.security.signed_sessions import SESSION_S
from txvbcast.security.users import Users
from txvbcast.wire.messages import Mode

OTHER_KEY = "key of node 2"


def parse_events(data: bytes) -> list[tuple[str, Any]]:
    """Parse the events received on a stream so far."""
    return [(kind, json.loads(data)) for kind, data in re.findall(r"event: (\w+)\ndata: (.*)\n\n", data.decode())]


class DashboardCase(HttpCase):
    """A base class for a node that knows other nodes' dashboard addresses, with a fake clock."""

    clock: Any = None

    def setUp(self) -> None:
        self.clock = self.clock or Clock()
        self.others = {2: ("192.0.2.2:8422", OTHER_KEY), 3: ("[2001:db8::3]:8432", ""), 4: ("", "")}
        super().setUp()
        self.api._dashboard.live._wall_s = self.clock.seconds
        self.api.start()

    def make(self) -> HttpApi:
        viewer_tokens = ViewerTokens("own key", lambda: self.others)
        return HttpApi(
            self.node, 1, self.clock, self.node.service(self.clock), limits=self.limits, viewer_tokens=viewer_tokens
        )

    async def watch(self, query: str = "") -> Raw:
        client = await self.raw(f"GET /page/live{query} HTTP/1.1\r\nHost: n\r\n\r\n".encode())
        await until(lambda: "whole" in dict(parse_events(client.got)))
        return client

    def let_pass_a_second(self) -> None:
        for _ in range(live.UPDATE_SAMPLES):
            self.clock.advance(timeline.SAMPLE_S)

    async def updates(self, client: Raw, count: int = 1) -> list[Any]:
        """Wait for at least ``count`` incremental updates, and return all received so far."""
        await until(lambda: len([kind for kind, _ in parse_events(client.got) if kind == "more"]) >= count)
        return [data for kind, data in parse_events(client.got) if kind == "more"]


class FilesTests(DashboardCase):
    """The dashboard's static files."""

    async def test_all_referenced_files_are_served_and_the_policy_allows_only_cluster_nodes(self) -> None:
        code, page, headers = await self.ask("GET", "/")
        self.assertEqual((code, headers.getRawHeaders("content-type")), (200, ["text/html; charset=utf-8"]))
        (policy,) = headers.getRawHeaders("content-security-policy")
        self.assertIn("default-src 'none'; script-src 'self'; style-src 'self';", policy)
        self.assertIn("connect-src 'self' 192.0.2.2:8422;", policy)
        self.assertNotIn("unsafe", policy)
        self.assertNotRegex(page.decode(), r"<script>|<style| style=| on\w+=|https?://")
        seen, open_ = set(), re.findall(r'(?:href|src)="(/page/[^"]+)"', page.decode())
        while open_:
            path = open_.pop()
            code, body, _ = await self.ask("GET", path)
            self.assertEqual(code, 200, path)
            seen.add(path)
            found = {f"/page/{name}" for name in re.findall(r"from '\./([^']+)'", body.decode())}
            open_ += found - seen
        self.assertGreater(len(seen), 9)

    async def test_other_file_names_are_not_found(self) -> None:
        for name in ("nothing", "__init__.py", "..%2Flive.py", "%2e%2e"):
            await self.refused(404, "not-found", "GET", f"/page/{name}")

    async def test_script_and_server_agree_on_the_stream_version(self) -> None:
        _, body, _ = await self.ask("GET", "/page/feed.js")
        self.assertIn(f"const VERSION = {dashboard_stream.VERSION};", body.decode())


class StreamTests(DashboardCase):
    """The dashboard's update stream."""

    async def test_stream_starts_with_a_greeting_and_the_full_state(self) -> None:
        self.clock.advance(timeline.SAMPLE_S)
        events = dict(parse_events((await self.watch()).got))
        here, full_state = events["here"], events["whole"]
        self.assertTrue(here["may_operate"])
        self.assertEqual([(each["node_id"], bool(each["pass"])) for each in here["others"]], [(2, True), (3, False)])
        self.assertEqual((full_state["master"], full_state["name"], len(full_state["samples"])), (1, "one", 2))
        states = {each["member"]: (each["state"], each["is_master"], each["due_ms"]) for each in full_state["periods"]}
        away = ("inactive", False, full_state["now_ms"] + 2500)
        self.assertEqual(states, {1: ("normal", True, None), 2: away, 3: ("normal", False, None)})

    async def test_event_triggers_an_update_before_the_next_sample(self) -> None:
        client = await self.watch()
        self.node.master = 3
        self.node.events.add("master_changed", 3)
        self.clock.advance(live.SOON_S)
        (update,) = await self.updates(client)
        self.assertEqual(update["master"], 3)
        changed = {(each["member"], each["is_master"], each["until_ms"]) for each in update["periods"]}
        self.assertLessEqual({(1, True, 10), (1, False, None), (3, False, 10), (3, True, None)}, changed)

    async def test_one_status_lookup_serves_all_viewers(self) -> None:
        clients = [await self.watch() for _ in range(5)]
        looked: list[Any] = []
        status = self.node.status
        self.patch(self.node, "status", lambda: looked.append(1) or status())
        self.let_pass_a_second()
        (first,), *others = [await self.updates(client) for client in clients]
        self.assertEqual(others, [[first]] * 4)
        self.assertEqual(len(looked), 1)

    async def test_update_each_second_has_the_throughput_and_latency_samples(self) -> None:
        client = await self.watch()
        self.node.node_metrics.performed += 70
        self.node.node_metrics.committed[Mode.BROADCAST].observe(0.003, 50)
        self.node.node_metrics.committed[Mode.TWO_PHASE].observe(0.001, 20)
        self.let_pass_a_second()
        (update,) = await self.updates(client)
        self.assertIn([250, 70, 2, 2000, 4.0], update["samples"])
        self.assertEqual({each[1] for each in update["samples"] if each[0] != 250}, {0})

    async def test_catching_up_is_not_counted_as_throughput(self) -> None:
        client = await self.watch()
        status = {**self.node.status(), "state": "catching_up"}
        self.patch(self.node, "status", lambda: status)
        self.let_pass_a_second()
        self.node.node_metrics.performed += 10_000
        self.let_pass_a_second()
        status["state"] = "normal"
        self.let_pass_a_second()
        self.let_pass_a_second()
        samples = [sample for update in await self.updates(client, 4) for sample in update["samples"]]
        self.assertEqual([at for at, *_ in samples if at > 1000], [3000, 3250, 3500, 3750])
        self.assertEqual(sum(applied for _, applied, *_ in samples), 0)

    async def test_slow_viewer_gets_the_full_state_when_it_resumes(self) -> None:
        client = await self.watch()
        (watching,) = self.api._dashboard._viewers
        watching.pauseProducing()
        self.node.events.add("node_normal", 2)
        self.let_pass_a_second()
        watching.resumeProducing()
        await until(lambda: [kind for kind, _ in parse_events(client.got)].count("whole") == 2)
        self.assertNotIn("more", dict(parse_events(client.got)))

    async def test_greeting_is_resent_when_addresses_change_and_before_tokens_expire(self) -> None:
        client = await self.watch()
        self.others[2] = ("192.0.2.9:8422", OTHER_KEY)
        self.let_pass_a_second()
        self.let_pass_a_second()
        self.clock.advance(dashboard_stream.TOKEN_RENEWAL_S)
        self.let_pass_a_second()
        await self.updates(client, 3)
        here = [data["others"][0]["address"] for kind, data in parse_events(client.got) if kind == "here"]
        self.assertEqual(here, ["192.0.2.2:8422", "192.0.2.9:8422", "192.0.2.9:8422"])

    async def test_shutdown_ends_the_stream(self) -> None:
        """The dashboard can then fail over immediately."""
        client = await self.watch()
        self.api.close()
        await until(lambda: client.got.endswith(b"0\r\n\r\n"))
        self.assertFalse(self.api._dashboard.live._next_sample.active())


class UnwatchedTests(DashboardCase):
    """A dashboard without viewers."""

    def count_calls(self, name: str) -> list[None]:
        calls: list[None] = []
        method = getattr(self.node, name)
        self.patch(self.node, name, lambda: calls.append(None) or method())
        return calls

    async def test_pauses_cause_no_status_lookup_and_the_next_viewer_sees_them(self) -> None:
        lookups = self.count_calls("status")
        for _ in range(5):
            self.node.events.add("own_standing", 1)
            self.let_pass_a_second()
        self.assertEqual(lookups, [])
        events = dict(parse_events((await self.watch()).got))["whole"]["events"]
        self.assertEqual([each["summary"] for each in events], ["detected an unannounced pause"] * 5)

    async def test_changes_build_no_update_and_the_next_viewer_sees_them_once(self) -> None:
        updates = self.count_calls("recent_pauses")
        for master in (3, 1):
            self.node.master = master
            self.node.events.add("master_changed", master)
            self.let_pass_a_second()
        self.assertEqual(updates, [])
        client = await self.watch()
        whole = dict(parse_events(client.got))["whole"]
        terms = [(each["member"], each["since_ms"]) for each in whole["periods"] if each["is_master"]]
        self.assertEqual((terms, len(whole["samples"])), ([(1, 0), (3, 250), (1, 1250)], 9))
        self.let_pass_a_second()
        (update,) = await self.updates(client)
        self.assertGreater(update["samples"][0][0], whole["now_ms"])


class GapTests(DashboardCase):
    """Times about which the node knows nothing."""

    async def lanes(self) -> dict[int, list[tuple[str, int, int | None]]]:
        periods = dict(parse_events((await self.watch()).got))["whole"]["periods"]
        ordered = [each for each in sorted(periods, key=itemgetter("since_ms")) if each["since_ms"] != each["until_ms"]]
        lane = itemgetter("state", "since_ms", "until_ms")
        return {member: [lane(each) for each in ordered if each["member"] == member] for member in (1, 3)}

    async def test_paused_node_records_its_pause_and_nothing_about_the_others(self) -> None:
        self.let_pass_a_second()
        self.clock.advance(5)
        before, after = ("normal", 0, 1000), ("normal", 6000, None)
        self.assertEqual(await self.lanes(), {1: [before, ("paused", 1000, 6000), after], 3: [before, after]})

    async def test_announced_pause_is_part_of_the_absence(self) -> None:
        status = self.node.status()
        status["members"][0]["standing"] = "inactive"
        self.patch(self.node, "status", lambda: status)
        self.node.events.add("node_inactive", 1)
        self.let_pass_a_second()
        self.clock.advance(5)
        self.assertIn(("inactive", 1000, 6000), (await self.lanes())[1])

    async def test_time_in_which_the_clock_was_stopped_is_a_gap(self) -> None:
        self.let_pass_a_second()
        self.api._dashboard.live._wall_s = lambda: self.clock.seconds() + 30
        lane = [("normal", 0, 1000), ("normal", 31_000, None)]
        self.assertEqual(await self.lanes(), {1: lane, 3: lane})

    async def test_node_that_is_behind_records_no_member_as_normal(self) -> None:
        self.let_pass_a_second()
        status = {**self.node.status(), "state": "catching_up"}
        self.patch(self.node, "status", lambda: status)
        self.assertEqual((await self.lanes())[3], [("normal", 0, 1000)])

    def test_absence_that_was_overdue_when_it_was_first_seen_has_no_due_time(self) -> None:
        status, standings = self.node.status(), timeline.StandingTimeline()
        status["members"][1].update(remaining_ms=0)
        standings.observe(status, 9000, 0.0)
        self.assertEqual([period.due_ms for period in standings.all(9000) if period.member == 2], [None])


class ViewerLimitTests(DashboardCase):
    """The limit on the number of viewers."""

    limits = HttpLimits(viewers_max=2)

    async def test_viewer_over_the_limit_is_rejected_until_one_leaves(self) -> None:
        clients = [await self.watch() for _ in range(2)]
        await self.refused(429, "overloaded", "GET", "/page/live")
        clients[0].transport.abortConnection()
        await until(lambda: len(self.api._dashboard._viewers) == 1)
        await self.watch()


class ViewerTokenTests(UsersCase):
    """Viewers that fail over from another node."""

    def make(self) -> HttpApi:
        self.viewer_tokens = ViewerTokens(
            "own key", lambda: {2: ("h:2", OTHER_KEY)}, self.clock.seconds, self.node.users
        )
        return HttpApi(
            self.node,
            1,
            self.clock,
            self.node.service(self.clock),
            limits=self.limits,
            users=None,
            access=self.node.users,
            viewer_tokens=self.viewer_tokens,
        )

    async def ask_with(self, key: str, auth: AuthContext, users: Any = None, age_s: int = 0) -> tuple[int, Any, Any]:
        """Request the stream with a token that a node holding ``key`` has issued for ``auth``."""
        issued_s = self.clock.seconds() - age_s
        issuer = ViewerTokens("", lambda: {1: ("h:1", key)}, lambda: issued_s, users or self.node.users)
        (update,) = issuer.issue(auth)
        return await self.ask("GET", f"/page/live?follow=0&pass={update['pass']}")

    async def test_valid_token_gives_the_users_current_permissions_and_allows_cross_origin_reads(self) -> None:
        self.authenticate_as(NOBODY)
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        allow(self.node, "read")
        code, body, headers = await self.ask_with("own key", eve)
        self.assertEqual((code, headers.getRawHeaders("access-control-allow-origin")), (200, ["*"]))
        self.assertFalse(dict(parse_events(body))["here"]["may_operate"])
        allow(self.node)
        self.assertEqual((await self.ask_with("own key", eve))[0], 401)

    async def test_token_with_a_wrong_key_no_user_or_bad_format_is_rejected(self) -> None:
        self.authenticate_as(NOBODY)
        allow(self.node, "read")
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        self.assertEqual((await self.ask_with("own key", eve, Users()))[0], 403)
        self.assertEqual((await self.ask_with("another", NOBODY))[0], 403)
        self.assertEqual((await self.ask_with("own key", NOBODY, age_s=SESSION_S - 600))[0], 401)
        self.assertEqual((await self.ask_with("own key", NOBODY, age_s=SESSION_S))[0], 403)
        self.assertEqual((await self.ask("GET", "/page/live?follow=0&pass=x"))[0], 403)

    async def test_another_origin_can_read_why_its_token_is_refused(self) -> None:
        self.authenticate_as(NOBODY)
        allow(self.node, "read")
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        self.patch(self.node.users, "is_withdrawn", lambda auth: True)
        for issuer, status, detail in (Users(), 403, "token is invalid"), (self.node.users, 401, "session has ended"):
            code, problem, headers = await self.ask_with("own key", eve, issuer)
            self.assertEqual((code, headers.getRawHeaders("access-control-allow-origin")), (status, ["*"]))
            self.assertIn(detail, problem["detail"])

    async def test_viewer_gets_a_token_with_which_it_can_reconnect_to_the_same_node(self) -> None:
        self.authenticate_as(NOBODY)
        allow(self.node, "read")
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        token = dict(parse_events((await self.ask_with("own key", eve))[1]))["here"]["pass"]
        self.assertEqual((await self.ask("GET", f"/page/live?follow=0&pass={token}"))[0], 200)
        self.assertEqual(await self.end_with(token), 403)

    async def end_with(self, token: str) -> int:
        """Ask from another site to end an absence of node 2, and return the status code."""
        head = "POST /page/end-absence?member=2 HTTP/1.1\r\nHost: n\r\nOrigin: https://other.example"
        client = await self.raw(f"{head}\r\nContent-Length: {len(token)}\r\n\r\n{token}".encode())
        await until(lambda: b"\r\n\r\n" in client.got)
        return int(client.got.split()[1])

    async def test_only_the_second_token_ends_absences_and_only_within_the_users_permissions(self) -> None:
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        issuer = ViewerTokens("", lambda: {1: ("h:1", "own key")}, self.clock.seconds, self.node.users)
        (tokens,) = issuer.issue(eve, may_end=True)
        allow(self.node, "operate")
        connection = eve  # a browser presents its certificate on behalf of any site
        self.patch(ApiChannel, "auth", property(lambda channel: connection, lambda channel, auth: None))
        self.assertEqual([await self.end_with(token) for token in ("", "x", tokens["pass"])], [403] * 3)
        connection = NOBODY
        self.assertEqual(await self.end_with(tokens["end_pass"]), 200)
        self.assertRaises(Unauthenticated, self.node.users.by_token, tokens["end_pass"])
        allow(self.node, "read")
        self.assertEqual(await self.end_with(tokens["end_pass"]), 403)

    async def test_token_does_not_borrow_the_permissions_of_the_browser_that_sends_it(self) -> None:
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        issuer = ViewerTokens("", lambda: {1: ("h:1", "own key")}, self.clock.seconds, self.node.users)
        (of_eve,), (anonymous,) = issuer.issue(eve, may_end=True), issuer.issue(NOBODY, may_end=True)
        allow(self.node, "read")
        self.patch(ApiChannel, "auth", property(lambda channel: LOCAL, lambda channel, auth: None))
        tokens = of_eve["end_pass"], anonymous["pass"], anonymous["end_pass"]
        self.assertEqual([await self.end_with(token) for token in tokens], [403, 403, 200])
        (expired,) = attrs.evolve(issuer, wall_s=lambda: self.clock.seconds() - SESSION_S).issue(NOBODY, may_end=True)
        self.assertEqual(await self.end_with(expired["end_pass"]), 403)

    async def test_viewer_token_yields_no_token_for_ending_absences(self) -> None:
        eve = AuthContext(Trust.NAMED, "eve", Credential(CredentialKind.CERTIFICATE, bytes(32)))
        allow(self.node, "operate")
        self.authenticate_as(eve)
        here = dict(parse_events((await self.ask("GET", "/page/live?follow=0"))[1]))["here"]
        self.assertTrue(here["others"][0]["end_pass"])
        self.authenticate_as(NOBODY)
        here = dict(parse_events((await self.ask_with("own key", eve))[1]))["here"]
        self.assertEqual((here["may_end"], here["others"][0]["end_pass"]), ([1, 2, 3], ""))

    async def test_cross_origin_read_without_a_token_is_not_allowed(self) -> None:
        for path in ("/page/live?follow=0", "/"):
            _, _, headers = await self.ask("GET", path, Origin="http://evil.example")
            self.assertIsNone(headers.getRawHeaders("access-control-allow-origin"))


class TimelineTests(DashboardCase):
    """The timeline's contents, and its memory limits on a long-running node."""

    async def test_periods_absences_and_samples_are_limited(self) -> None:
        status = self.node.status()
        standings, work = timeline.StandingTimeline(), timeline.WorkSamples(NodeMetrics())
        for moment in range(3 * timeline.PERIODS_MAX):
            status["members"][1].update(standing=("normal", "inactive")[moment % 2])
            standings.observe(status, moment, 0.0)
            work.sample(moment)
        self.assertLessEqual(len(standings.all(0)), timeline.PERIODS_MAX + 3)
        self.assertEqual(len(standings.absences), timeline.ABSENCES_MAX)
        self.assertEqual(len(work.samples), timeline.PAST_S / timeline.SAMPLE_S)
        self.assertEqual(len(work.take()), timeline.PAST_S / timeline.SAMPLE_S)

    def test_overdue_absence_keeps_its_due_time(self) -> None:
        """The status only reports that the absence is overdue, not by how much."""
        status, standings = self.node.status(), timeline.StandingTimeline()
        for now_ms, remaining_ms in ((0, 2500), (1000, 1500), (3000, 0), (9000, 0)):
            status["members"][1].update(remaining_ms=remaining_ms)
            standings.observe(status, now_ms, 0.0)
        self.assertEqual([period.due_ms for period in standings.all(9000) if period.member == 2], [2500])

    def test_member_that_shut_down_cleanly_is_shown_as_stopped(self) -> None:
        status, standings = {**self.node.status(), "stopped": [2]}, timeline.StandingTimeline()
        for member in status["members"]:
            member.update(standing="failed")
        standings.observe(status, 0, 0.0)
        self.assertEqual([period.state for period in standings.all(0)], ["failed", "stopped", "failed"])

    async def test_changes_are_discarded_while_there_are_no_viewers(self) -> None:
        for index in range(1000):
            self.node.master = 1 + index % 3
            self.node.events.add("master_changed", self.node.master)
            self.clock.advance(live.PAUSE_S)
        self.assertLess(len(self.api._dashboard.live._standings._changed), 10)

    def test_slowest_latency_is_its_bucket_bound_or_twice_the_last_bound(self) -> None:
        node_metrics = NodeMetrics()
        work = timeline.WorkSamples(node_metrics)
        node_metrics.committed[Mode.BROADCAST].observe(0.0001, 1)
        work.sample(1)
        node_metrics.committed[Mode.BROADCAST].observe(100.0, 1)
        work.sample(2)
        self.assertEqual([sample[4] for sample in work.samples], [BOUNDS_S[0] * 1000, BOUNDS_S[-1] * 2000])


class PartitionedNode(FakeNode):
    """Node 1, which is partitioned from the others."""

    def status(self) -> dict[str, Any]:
        self.master, self.quorum = None, False
        return super().status()


class SecondNode(FakeNode):
    """Node 2, which has a master and a disk that is nearly full."""

    def status(self) -> dict[str, Any]:
        self.master = 3  # not node 1, which reports that it is no longer master
        disk = {"shortage": "3 MiB are left", "standing_ms": 0}
        databases = [{"name": "bank", "outage": "<b>down</b>", "pending_call": None, "pending_ms": 0}]
        status = {**super().status(), "node_id": 2, "name": "<i>two</i>", "disk": disk, "databases": databases}
        status["members"][1]["fault"] = "database"
        return status

    def recent_pauses(self) -> dict[str, Any]:
        return {"days": 30, "announced": 3, "unannounced": [1.0]}


#: Load one node's data, then that of a node whose clock is 1000 ms ahead and whose samples have a gap.
MERGE_SCRIPT = """
const done = arguments[arguments.length - 1];
import('/page/model.js').then(({ Model }) => {
  const model = new Model();
  const view = { members: [], master: 1, unreachable: [] };
  const period = (member, since_ms, state, until_ms = null) => ({ member, since_ms, state, until_ms, due_ms: null });
  const every = (from, to) => Array.from({ length: (to - from) / 250 }, (_, i) => [from + 250 * i, 1, 0, 0, 0]);
  model.replace({ ...view, now_ms: 9000, samples: every(0, 9000), periods: [period(1, 0, 'normal')] }, 0);
  const samples = [...every(5000, 6000), ...every(9000, 10000)];
  model.replace({ ...view, now_ms: 10000, samples, periods: [period(1, 5000, 'inactive')] }, 1000);
  const periods = [...model.periods.values()].map((each) => [each.since_ms, each.until_ms]);
  done([model.samples.map(([at]) => at), periods]);
});
"""

#: Two members have failed: one overran its announced absence, and the other announced nothing.
ANNOUNCEMENTS_SCRIPT = """
const done = arguments[arguments.length - 1];
import('/page/summary.js').then(({ announcements }) => {
  const members = [2, 3].map((node_id) => ({ node_id, name: `n${node_id}`, state: 'failed' }));
  const periods = [
    { member: 2, state: 'inactive', since_ms: 0, until_ms: 9, due_ms: 5 },
    { member: 3, state: 'normal', since_ms: 0, until_ms: 9, due_ms: null },
    ...[2, 3].map((member) => ({ member, state: 'failed', since_ms: 9, until_ms: null, due_ms: null })),
  ];
  const model = { view: { master: 1, members }, isElecting: false, periods: new Map(periods.entries()) };
  done(announcements({ master: 1, members: [], isElecting: false }, model));
});
"""


class FaultTests(DashboardCase):
    """An absence that a fault has caused."""

    def change_member(self, **fields: Any) -> None:
        status = self.node.status()
        status["members"][1] |= fields
        self.node.status = lambda: status  # type: ignore[method-assign]

    async def test_fault_is_a_period_without_an_end_and_a_past_absence_without_an_estimate(self) -> None:
        client = await self.watch()
        self.change_member(fault="database", unplanned=True)
        self.let_pass_a_second()
        (update,) = await self.updates(client)
        (period,) = [each for each in update["periods"] if each["member"] == 2 and each["until_ms"] is None]
        self.assertEqual((period["fault"], period["due_ms"]), ("database", None))
        self.assertEqual(update["members"][1]["fault"], "database")
        self.change_member(standing="normal", kind=None, fault=None, unplanned=False)
        self.let_pass_a_second()
        past = [each for each in (await self.updates(client, 2))[1]["absences"] if each["member"] == 2]
        self.assertEqual(Counter(each["fault"] for each in past), {None: 1, "database": 1})  # it began as planned

    def observe(self, *changes: dict[str, Any]) -> timeline.StandingTimeline:
        """Return a timeline in which the inactive member 2 goes through ``changes``, and then becomes normal."""
        standings = timeline.StandingTimeline()
        for now_ms, fields in enumerate((*changes, {"standing": "normal", "fault": None, "unplanned": False})):
            self.change_member(**fields)
            standings.observe(self.node.status(), now_ms, 0.0)
        return standings

    def test_fault_within_a_planned_absence_leaves_its_kind_in_the_history(self) -> None:
        (past,) = self.observe({"kind": "reboot"}, {"fault": "database"}, {"fault": None}).absences
        self.assertEqual((past["kind"], past["fault"], past["catch_up"]), ("reboot", None, False))

    def test_catch_up_and_unlinked_member_have_neither_a_fault_nor_a_countdown(self) -> None:
        standings = self.observe({"unplanned": True}, {"linked": False})
        shown = [(each.state, each.kind, each.fault, each.due_ms) for each in standings.all(9) if each.member == 2]
        self.assertEqual(shown[:2], [("catching_up", "", None, None), ("unlinked", "", None, None)])
        self.assertEqual([(each["fault"], each["catch_up"]) for each in standings.absences], [(None, True)])

    async def test_own_past_absence_names_its_fault(self) -> None:
        disk = {"member": 1, "began": 1.0, "source": "disk", "stalled_disk": True, "catch_up": False}
        past = [disk, disk | {"stalled_disk": False}, disk | {"source": "database", "catch_up": True}]
        self.patch(self.node, "latest_absences", lambda count: past)
        absences = dict(parse_events((await self.watch()).got))["whole"]["absences"]
        self.assertEqual([each["fault"] for each in absences], ["disk", None, None])

    async def test_event_names_the_fault(self) -> None:
        events = RecentEvents()
        event: Any = {"kind": "node_inactive", "node_id": 2, "time_s": 1.0, "reason": "announced an absence (storage)"}
        events.add(event | {"fault": "database"})
        self.assertEqual(events.to_json()[0]["reason"], "fault: database")


@extended
class BrowserTests(DashboardCase):
    """The dashboard in Chromium, with fake nodes in states that real ones rarely reach."""

    timeout = 2 * WAIT_S
    clock: Any = reactor

    def setUp(self) -> None:
        super().setUp()
        self.second = HttpApi(SecondNode(), 2, reactor, viewer_tokens=ViewerTokens(OTHER_KEY))
        port = reactor.listenTCP(0, self.second.site, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.addCleanup(self.second.close)
        self.others = {2: (f"127.0.0.1:{port.getHost().port}", OTHER_KEY)}
        self.second.start()

    def make(self) -> HttpApi:
        self.node = PartitionedNode()
        return super().make()

    async def test_dashboard_fails_over_from_a_node_without_a_master_and_merges_timelines(self) -> None:
        (data, lines, pauses), (moments, periods), updates = await deferToThread(self.browse, f"http://{self.address}/")
        self.assertIn("live from <i>two</i>", data)
        self.assertIn("Disk on <i>two</i> is low on space: 3 MiB are left.", lines)
        self.assertIn("n2 is inactive because of a fault: its database is unavailable or has not caught up.", lines)
        self.assertIn("On <i>two</i>, <b>down</b>.", lines)
        self.assertNotRegex(lines, "until|s left|freeze")
        self.assertIn('3 of 4 pauses of <i>two</i> in the last 30 days. Run "vbcast platform"', pauses)
        self.assertEqual(moments, list(range(1000, 10000, 250)))
        self.assertEqual(periods, [[1000, 5000], [5000, None]])
        overdue = "n2 has failed: its absence is overdue."
        gone = "n3 has failed: it became unreachable without announcing an absence."
        self.assertEqual(updates, f"{overdue} {gone}")

    def browse(self, url: str) -> tuple[list[str], list[Any], str]:
        """Wait for the dashboard to fail over, and return its text and the two scripts' results.  This blocks."""
        with chromium() as browser:
            browser.get(url)
            WebDriverWait(browser, WAIT_S).until(lambda _: "two" in browser.find_element(By.ID, "seen").text)
            data = [browser.find_element(By.ID, name).text for name in ("seen", "lines", "pauses")]
            return data, browser.execute_async_script(MERGE_SCRIPT), browser.execute_async_script(ANNOUNCEMENTS_SCRIPT)
