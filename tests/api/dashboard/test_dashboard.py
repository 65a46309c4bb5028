"""The page's files and its stream, over loopback, with a node that has no cluster."""

from __future__ import annotations

import json
import re
from typing import Any

from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from twisted.internet import reactor
from twisted.internet.task import Clock
from twisted.internet.threads import deferToThread

from tests.api.fake_node import FakeNode
from tests.api.http.test_app import HttpCase, Raw, until
from tests.api.http.test_users import UsersCase, allow
from tests.cluster.browser import chromium
from tests.tiers import extended
from txvbcast.api.dashboard import live, timeline
from txvbcast.api.dashboard.viewer_tokens import ViewerTokens
from txvbcast.api.http import dashboard_stream
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits
from txvbcast.node.metrics import BOUNDS_S, NodeMetrics
from txvbcast.security.access import NOBODY, AuthContext, Trust
from txvbcast.wire.messages import Mode

OTHER_KEY = "key of node 2"


def told(data: bytes) -> list[tuple[str, Any]]:
    """The events of a stream that has come so far."""
    return [(kind, json.loads(said)) for kind, said in re.findall(r"event: (\w+)\ndata: (.*)\n\n", data.decode())]


class PageCase(HttpCase):
    """A node that knows the page of another one, and whose time the test makes."""

    clock: Any = None

    def setUp(self) -> None:
        self.clock = self.clock or Clock()
        self.others = {2: ("192.0.2.2:8422", OTHER_KEY), 3: ("[2001:db8::3]:8432", ""), 4: ("", "")}
        super().setUp()
        self.api.start()

    def make(self) -> HttpApi:
        pages = ViewerTokens("own key", lambda: self.others)
        return HttpApi(self.node, 1, self.clock, self.node.kv, limits=self.limits, leases=self.node.leases, pages=pages)

    async def watch(self, query: str = "") -> Raw:
        client = await self.raw(f"GET /page/live{query} HTTP/1.1\r\nHost: n\r\n\r\n".encode())
        await until(lambda: "whole" in dict(told(client.got)))
        return client

    def let_pass_a_second(self) -> None:
        for _ in range(live.TOLD_SAMPLES):
            self.clock.advance(timeline.SAMPLE_S)

    async def news(self, client: Raw, count: int = 1) -> list[Any]:
        """What has come behind the beginning, once it is so much."""
        await until(lambda: len([kind for kind, _ in told(client.got) if kind == "more"]) >= count)
        return [said for kind, said in told(client.got) if kind == "more"]


class FilesTests(PageCase):
    """What browsers load."""

    async def test_page(self) -> None:
        """All that it names is served, and its policy names the other nodes and nobody else."""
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

    async def test_no_other_file(self) -> None:
        for name in ("nothing", "__init__.py", "..%2Flive.py", "%2e%2e"):
            await self.refused(404, "not-found", "GET", f"/page/{name}")

    async def test_versions(self) -> None:
        """The page goes on only where the stream has the version that it knows."""
        _, body, _ = await self.ask("GET", "/page/feed.js")
        self.assertIn(f"const VERSION = {dashboard_stream.VERSION};", body.decode())


class StreamTests(PageCase):
    """What viewers hear."""

    async def test_beginning(self) -> None:
        self.clock.advance(timeline.SAMPLE_S)
        events = dict(told((await self.watch()).got))
        here, whole = events["here"], events["whole"]
        self.assertTrue(here["may_operate"])
        self.assertEqual([(each["node_id"], bool(each["pass"])) for each in here["others"]], [(2, True), (3, False)])
        self.assertEqual((whole["master"], whole["name"], len(whole["samples"])), (1, "one", 2))
        states = {each["member"]: (each["state"], each["is_master"], each["due_ms"]) for each in whole["periods"]}
        away = ("inactive", False, whole["now_ms"] + 2500)
        self.assertEqual(states, {1: ("normal", True, None), 2: away, 3: ("normal", False, None)})

    async def test_a_change_is_told_at_once(self) -> None:
        """It waits neither for the next sample nor for the next second."""
        client = await self.watch()
        self.node.master = 3
        self.node.events.add("master_changed", 3)
        self.clock.advance(live.SOON_S)
        (told,) = await self.news(client)
        self.assertEqual(told["master"], 3)
        changed = {(each["member"], each["is_master"], each["until_ms"]) for each in told["periods"]}
        self.assertLessEqual({(1, True, 10), (1, False, None), (3, False, 10), (3, True, None)}, changed)

    async def test_all_viewers_cost_as_much_as_one(self) -> None:
        """The status is looked up once, and what comes of it is the same for all."""
        clients = [await self.watch() for _ in range(5)]
        looked: list[Any] = []
        status = self.node.status
        self.patch(self.node, "status", lambda: looked.append(1) or status())
        self.let_pass_a_second()
        (first,), *others = [await self.news(client) for client in clients]
        self.assertEqual(others, [[first]] * 4)
        self.assertEqual(len(looked), 1)

    async def test_work(self) -> None:
        """Once a second, with a sample for each quarter."""
        client = await self.watch()
        self.node.figures.performed += 70
        self.node.figures.committed[Mode.BROADCAST].observe(0.003, 50)
        self.node.figures.committed[Mode.TWO_PHASE].observe(0.001, 20)
        self.let_pass_a_second()
        (told,) = await self.news(client)
        self.assertIn([250, 70, 2, 2000, 4.0], told["samples"])
        self.assertEqual({each[1] for each in told["samples"] if each[0] != 250}, {0})

    async def test_a_node_that_was_away(self) -> None:
        """What it makes up for is no work of the cluster."""
        client = await self.watch()
        status = {**self.node.status(), "state": "catching_up"}
        self.patch(self.node, "status", lambda: status)
        self.let_pass_a_second()
        self.node.figures.performed += 10_000
        self.let_pass_a_second()
        status["state"] = "normal"
        self.let_pass_a_second()
        self.let_pass_a_second()
        samples = [sample for told in await self.news(client, 4) for sample in told["samples"]]
        self.assertEqual([at for at, *_ in samples if at > 1000], [3000, 3250, 3500, 3750])
        self.assertEqual(sum(performed for _, performed, *_ in samples), 0)

    async def test_who_reads_slowly(self) -> None:
        """He misses nothing: when he reads again, he gets everything anew."""
        client = await self.watch()
        (watching,) = self.api._page._viewers
        watching.pauseProducing()
        self.node.events.add("node_normal", 2)
        self.let_pass_a_second()
        watching.resumeProducing()
        await until(lambda: [kind for kind, _ in told(client.got)].count("whole") == 2)
        self.assertNotIn("more", dict(told(client.got)))

    async def test_addresses_that_change(self) -> None:
        """They are told to whoever watches, and so are passes before the old ones end."""
        client = await self.watch()
        self.others[2] = ("192.0.2.9:8422", OTHER_KEY)
        self.let_pass_a_second()
        self.let_pass_a_second()
        self.clock.advance(dashboard_stream.PASSES_S)
        self.let_pass_a_second()
        await self.news(client, 3)
        here = [said["others"][0]["address"] for kind, said in told(client.got) if kind == "here"]
        self.assertEqual(here, ["192.0.2.2:8422", "192.0.2.9:8422", "192.0.2.9:8422"])

    async def test_the_end(self) -> None:
        """The stream ends with the node, so that the page goes on elsewhere at once."""
        client = await self.watch()
        self.api.close()
        await until(lambda: client.got.endswith(b"0\r\n\r\n"))
        self.assertFalse(self.api._page.live._sampling.running)


class FullTests(PageCase):
    """As many viewers as may be."""

    limits = HttpLimits(viewers_max=2)

    async def test_one_more(self) -> None:
        clients = [await self.watch() for _ in range(2)]
        await self.refused(429, "overloaded", "GET", "/page/live")
        clients[0].transport.abortConnection()
        await until(lambda: len(self.api._page._viewers) == 1)
        await self.watch()


class PassesTests(UsersCase):
    """A viewer of another node."""

    def make(self) -> HttpApi:
        self.pages = ViewerTokens("own key")
        return HttpApi(
            self.node,
            1,
            self.clock,
            self.node.kv,
            limits=self.limits,
            users=None,
            access=self.node.users,
            pages=self.pages,
        )

    async def ask_with(self, key: str, auth: AuthContext) -> tuple[int, Any, Any]:
        """The stream's beginning, with a pass that a node which has that key gives ``visitor``."""
        (told,) = ViewerTokens("", lambda: {1: ("h:1", key)}).passes(auth)
        return await self.ask("GET", f"/page/live?follow=0&pass={told['pass']}")

    async def test_a_user(self) -> None:
        """He is let in as whoever he was there, has the rights that he has now, and his browser may read it."""
        self.come(NOBODY)
        eve = AuthContext(Trust.NAMED, "eve")
        allow(self.node, "read")
        code, body, headers = await self.ask_with("own key", eve)
        self.assertEqual((code, headers.getRawHeaders("access-control-allow-origin")), (200, ["*"]))
        self.assertFalse(dict(told(body))["here"]["may_operate"])
        allow(self.node)
        self.assertEqual((await self.ask_with("own key", eve))[0], 401)

    async def test_others(self) -> None:
        """A pass with another key, or that has ended, and one of a node that lets in everybody."""
        self.come(NOBODY)
        allow(self.node, "read")
        eve = AuthContext(Trust.NAMED, "eve")
        self.assertEqual((await self.ask_with("another", eve))[0], 403)
        self.assertEqual((await self.ask_with("own key", NOBODY))[0], 401)
        self.assertEqual((await self.ask("GET", "/page/live?follow=0&pass=x"))[0], 403)

    async def test_pages_of_other_sites(self) -> None:
        """A browser does not let them read what comes without a pass."""
        for path in ("/page/live?follow=0", "/"):
            _, _, headers = await self.ask("GET", path, Origin="http://evil.example")
            self.assertIsNone(headers.getRawHeaders("access-control-allow-origin"))


class BoundsTests(PageCase):
    """A node that runs for months, and whose page nobody opens."""

    async def test_bounds(self) -> None:
        status = self.node.status()
        standings, work = timeline.StandingTimeline(), timeline.WorkSamples(NodeMetrics())
        for moment in range(3 * timeline.PERIODS_MAX):
            status["members"][1].update(standing=("normal", "inactive")[moment % 2])
            standings.look(status, moment, 0.0)
            work.sample(moment)
        self.assertLessEqual(len(standings.all(0)), timeline.PERIODS_MAX + 3)
        self.assertEqual(len(standings.absences), timeline.ABSENCES_MAX)
        self.assertEqual(len(work.samples), timeline.PAST_S / timeline.SAMPLE_S)
        self.assertEqual(len(work.take()), timeline.PAST_S / timeline.SAMPLE_S)

    def test_an_absence_that_is_late(self) -> None:
        """The moment at which it should have been over stays, although the status says no more than that it is late."""
        status, standings = self.node.status(), timeline.StandingTimeline()
        for now_ms, remaining_ms in ((0, 2500), (1000, 1500), (3000, 0), (9000, 0)):
            status["members"][1].update(remaining_ms=remaining_ms)
            standings.look(status, now_ms, 0.0)
        self.assertEqual([period.due_ms for period in standings.all(9000) if period.member == 2], [2500])

    def test_who_was_stopped(self) -> None:
        """Has not failed."""
        status, standings = {**self.node.status(), "stopped": [2]}, timeline.StandingTimeline()
        for member in status["members"]:
            member.update(standing="failed")
        standings.look(status, 0, 0.0)
        self.assertEqual([period.state for period in standings.all(0)], ["failed", "stopped", "failed"])

    async def test_what_nobody_hears_is_let_go(self) -> None:
        for place in range(1000):
            self.node.master = 1 + place % 3
            self.node.events.add("master_changed", self.node.master)
            self.clock.advance(live.PAUSE_S)
        self.assertLess(len(self.api._page.live._standings._changed), 10)

    def test_the_slowest(self) -> None:
        """It is told by the bound under which it was; above all of them, by twice the last."""
        figures = NodeMetrics()
        work = timeline.WorkSamples(figures)
        figures.committed[Mode.BROADCAST].observe(0.0001, 1)
        work.sample(1)
        figures.committed[Mode.BROADCAST].observe(100.0, 1)
        work.sample(2)
        self.assertEqual([sample[4] for sample in work.samples], [BOUNDS_S[0] * 1000, BOUNDS_S[-1] * 2000])


class CutOff(FakeNode):
    """Node 1, which hears none of the others."""

    def status(self) -> dict[str, Any]:
        self.master, self.quorum = None, False
        return super().status()


class Second(FakeNode):
    """Node 2, which has a master and a disk that is nearly full."""

    def status(self) -> dict[str, Any]:
        disk = {"shortage": "3 MiB are left", "standing_ms": 0}
        return {**super().status(), "node_id": 2, "name": "<i>two</i>", "disk": disk}


#: Hears a node for a while, then one whose clock is 1000 ms ahead and which has run for a second with a gap in it.
PICTURE = """
const done = arguments[arguments.length - 1];
import('/page/picture.js').then(({ Picture }) => {
  const picture = new Picture();
  const view = { members: [], master: 1 };
  const period = (member, since_ms, state, until_ms = null) => ({ member, since_ms, state, until_ms, due_ms: null });
  const every = (from, to) => Array.from({ length: (to - from) / 250 }, (_, place) => [from + 250 * place, 1, 0, 0, 0]);
  picture.replace({ ...view, now_ms: 9000, samples: every(0, 9000), periods: [period(1, 0, 'normal')] }, 0);
  const samples = [...every(5000, 6000), ...every(9000, 10000)];
  picture.replace({ ...view, now_ms: 10000, samples, periods: [period(1, 5000, 'inactive')] }, 1000);
  const periods = [...picture.periods.values()].map((each) => [each.since_ms, each.until_ms]);
  done([picture.samples.map(([at]) => at), periods]);
});
"""

#: Two members have failed: one that was away for longer than it had announced, and one that had announced nothing.
NEWS = """
const done = arguments[arguments.length - 1];
import('/page/now.js').then(({ news }) => {
  const members = [2, 3].map((node_id) => ({ node_id, name: `n${node_id}`, state: 'failed' }));
  const periods = [
    { member: 2, state: 'inactive', since_ms: 0, until_ms: 9, due_ms: 5 },
    { member: 3, state: 'normal', since_ms: 0, until_ms: 9, due_ms: null },
    ...[2, 3].map((member) => ({ member, state: 'failed', since_ms: 9, until_ms: null, due_ms: null })),
  ];
  done(news({ master: 1, members: [] }, { view: { master: 1, members }, periods: new Map(periods.entries()) }));
});
"""


@extended
class BrowserTests(PageCase):
    """What the page makes of it, in Chromium; nodes without a cluster say what real ones seldom say."""

    timeout = 60
    clock: Any = reactor

    def setUp(self) -> None:
        super().setUp()
        self.second = HttpApi(Second(), 2, reactor, pages=ViewerTokens(OTHER_KEY))
        port = reactor.listenTCP(0, self.second.site, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.addCleanup(self.second.close)
        self.others = {2: (f"127.0.0.1:{port.getHost().port}", OTHER_KEY)}
        self.second.start()

    def make(self) -> HttpApi:
        self.node = CutOff()
        return super().make()

    async def test_cut_off(self) -> None:
        """A page whose node has no master looks for one that has; and old and new make one picture."""
        (said, lines), (moments, periods), news = await deferToThread(self.look, f"http://{self.address}/")
        self.assertIn("live from <i>two</i>", said)
        self.assertIn("The disk of <i>two</i> is running full: 3 MiB are left.", lines)
        self.assertEqual(moments, list(range(1000, 10000, 250)))
        self.assertEqual(periods, [[1000, 5000], [5000, None]])
        overdue, gone = "n2 has failed: it is overdue.", "n3 has failed: it is gone, and had not announced that."
        self.assertEqual(news, f"{overdue} {gone}")

    def look(self, url: str) -> tuple[list[str], list[Any], str]:
        """In a thread: the page, once it has found the other node, and what the two scripts answer."""
        with chromium() as browser:
            browser.get(url)
            WebDriverWait(browser, 30).until(lambda _: "two" in browser.find_element(By.ID, "seen").text)
            said = [browser.find_element(By.ID, name).text for name in ("seen", "lines")]
            return said, browser.execute_async_script(PICTURE), browser.execute_async_script(NEWS)
