"""Tests of the dashboard's login form, key browser, members and events, against a fake node."""

import base64
import time
from typing import Any

import bcrypt
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import Select
from twisted.internet import reactor
from twisted.internet.threads import blockingCallFromThread, deferToThread

from tests.api.dashboard.test_dashboard import parse_events
from tests.api.users_case import EVE, UsersCase
from tests.cluster.browser import Page, chromium
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.api.dashboard.recent_events import EVENTS_MAX
from txvbcast.api.http import dashboard_keys
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.http_channel import ApiChannel
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import NOBODY
from txvbcast.security.signed_sessions import SESSION_S
from txvbcast.security.users import User
from txvbcast.wire.kv_operations import PutOp, encode_command
from txvbcast.wire.users import Allowed, Permission

PASSWORD = "größe: 1"
MARKUP = "<img src=x onerror=\"document.title='harm'\">"

#: List the elements that scroll sideways, the small buttons, and the ordinary words that are broken across lines.
LAYOUT_FAULTS_SCRIPT = """
const faults = [];
for (const each of document.querySelectorAll('html, .scrolls, section')) {
  if (each.scrollWidth > each.clientWidth) faults.push(`${each.id || each.tagName} scrolls sideways`);
}
for (const each of document.querySelectorAll('button')) {
  if (each.offsetParent && each.offsetHeight < 40) faults.push(`button ${each.textContent} is small`);
}
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
  if (texts.currentNode.parentElement.closest('pre, .key, .long')) continue;
  for (const { 0: word, index } of texts.currentNode.data.matchAll(/[a-z]+/gi)) {
    const range = new Range();
    range.setStart(texts.currentNode, index);
    range.setEnd(texts.currentNode, index + word.length);
    if (word.length < 24 && range.getClientRects().length > 1) faults.push(`${word} is broken`);
  }
}
return faults;
"""


class LoginCase(UsersCase):
    """A node that requires authentication. Its user eve may read ``app/`` and ``z``, and only write ``secret``."""

    def make(self) -> HttpApi:
        node = self.node
        self.patch(ApiChannel, "auth", property(lambda channel: NOBODY, lambda channel, auth: None))
        node.users.roles["app"] = (
            Permission(Allowed.READ, b"z", b"z\0"),
            Permission(Allowed.WRITE, b"app/", b"app0"),
            Permission(Allowed.READ, b"app/a", b"app/c"),
            Permission(Allowed.WRITE_ONLY, b"secret", b"secret\0"),
        )
        node.users.put("eve", User(("app",), bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4))))
        return HttpApi(
            node, 1, self.clock, node.service(self.clock), access=node.users, users=UserAdmin(node, node.users),
            by_authorization=Authenticator(node.users, self.clock).by_header,
        )  # fmt: skip

    def write(self, *keys: bytes, value: bytes = b"v") -> None:
        for key in keys:
            self.node.submit("kv", encode_command(PutOp(key, value)))


class SessionTests(LoginCase):
    async def test_only_a_password_is_exchanged_for_a_token(self) -> None:
        self.assertEqual((await self.ask("GET", "/page/session"))[:2], (200, {"user": "", "needs_login": True}))
        basic = base64.b64encode(f"eve:{PASSWORD}".encode()).decode()
        _, document, _ = await self.ask("POST", "/page/session", Authorization=f"Basic {basic}")
        bearer = {"Authorization": f"Bearer {document['token']}"}
        self.assertEqual((await self.ask("GET", "/page/session", **bearer))[1], {"user": "eve", "needs_login": False})
        self.assertEqual((await self.ask("POST", "/page/session", **bearer))[0], 400)


class KeyBrowserTests(LoginCase):
    def setUp(self) -> None:
        super().setUp()
        self.authenticate_as(EVE)
        self.patch(dashboard_keys, "PAGE_KEYS", 2)

    async def pages(self, prefix: str = "") -> list[list[str]]:
        found, start = [], ""
        while start is not None:
            _, page, _ = await self.ask("GET", f"/page/keys?prefix={prefix}&from={start}")
            found.append([item["key"] for item in page["items"]])
            start = page["next"]
        return found

    async def test_pages_have_each_readable_key_once_and_no_other(self) -> None:
        self.write(b"a", b"app/a", b"app/b", b"app/\xff", b"app0", b"secret", b"z", b"zz")
        self.assertEqual(await self.pages(), [["app/a", "app/b"], ["app/\\xff", "z"]])
        self.assertEqual(await self.pages("app/b"), [["app/b"]])
        self.assertEqual(await self.pages("s"), [[]])
        await self.refused(403, "forbidden", "GET", f"/page/key?id={b'secret'.hex()}")
        await self.refused(404, "not-found", "GET", f"/page/key?id={b'app/gone'.hex()}")
        await self.refused(400, "bad-request", "GET", "/page/keys?from=x")

    async def test_long_keys_and_values_are_cut_off(self) -> None:
        self.patch(dashboard_keys, "KEY_BYTES_MAX", 6)
        self.patch(dashboard_keys, "VALUE_BYTES_MAX", 3)
        self.write(b"app/a", b"app/long", b"z", value=b"\xff1234")
        self.assertEqual(await self.pages(), [["app/a", "app/lo"], ["z"]])
        _, key, _ = await self.ask("GET", "/page/key?id=7a")
        self.assertEqual((key["value"], key["size_bytes"], key["is_cut_off"]), ("\\xff12", 5, True))

    async def test_byte_differs_from_its_escape_and_a_cut_character_is_omitted(self) -> None:
        self.patch(dashboard_keys, "VALUE_BYTES_MAX", 6)
        self.write(b"app/\\xff", b"app/\xff")
        self.assertEqual(await self.pages(), [["app/\\\\xff", "app/\\xff"]])
        self.write(b"z", value="\\€€".encode())
        self.assertEqual((await self.ask("GET", "/page/key?id=7a"))[1]["value"], "\\\\€")

    async def test_command_for_the_whole_value_suits_the_key(self) -> None:
        for key, command in (b"app/a b", "vbcast kv get 'app/a b'"), (b"app/\xff", "vbcast kv export"):
            self.write(key)
            self.assertEqual((await self.ask("GET", f"/page/key?id={key.hex()}"))[1]["command"], command)

    async def test_only_the_latest_events_are_sent_without_election_steps_and_key_names(self) -> None:
        self.node.events.add("node_failed", 2, "before the start")
        self.api.start()
        for kind in ["node_normal"] * (EVENTS_MAX - 2) + ["mastership", "lease_held"]:
            self.node.events.add(kind, 3, "secret" if kind == "lease_held" else "")
        for last in ("node 2 has failed", "node 3 is normal"):
            _, body, _ = await self.ask("GET", "/page/live?follow=0")
            events = dict(parse_events(body))["whole"]["events"]
            self.assertEqual((len(events), events[-1]["summary"]), (EVENTS_MAX, last))
            self.assertNotIn(b"secret", body)
            self.node.events.add("node_normal", 3)


@extended
class BrowserTests(Page, LoginCase):
    """The dashboard in Chromium."""

    timeout = 2 * WAIT_S
    clock: Any = reactor

    def log_in(self, password: str = PASSWORD) -> None:
        self.wait_for("#login", "Log in")
        self.type(user="eve", password=f"{password}\n")

    async def test_user_logs_in_browses_own_keys_and_logs_out(self) -> None:
        self.write(b"secret", b"z", *(b"app/many/%02d" % number for number in range(60)))
        self.write(f"app/{MARKUP} +&".encode(), value=MARKUP.encode() + b"\n\0\xff")
        self.node.events.add("node_inactive", 2, MARKUP)
        self.api.start()
        await deferToThread(self.browse)

    def browse(self) -> None:
        with chromium(height=2100) as self.browser:
            self.browser.get(f"http://{self.address}/")
            self.log_in("wrong")
            self.wait_for("#login", "invalid user name or password")
            self.picture("login")
            self.assertEqual(self.text("main"), "")
            self.log_in()
            self.wait_for("#user", "eve")
            self.browser.refresh()
            self.wait_for("#member-table", "n2 2 inactive member 192.0.2.2:1")
            self.wait_for("#events", f"node 2 is inactive {MARKUP}")
            self.browse_keys()
            self.assertNotIn("harm", self.browser.title)
            self.assertEqual([each for each in self.browser.get_log("browser") if "401" not in each["message"]], [])

            self.click("#log-out")
            self.wait_for("#login", "Log in")
            self.assertEqual(self.browser.execute_script("return localStorage.length"), 0)
            self.log_in()
            self.wait_for("#headline", "is master")
            blockingCallFromThread(reactor, self.remove_user)
            self.wait_for("#login", "Your session has ended.")

    def browse_keys(self) -> None:
        self.wait_for("#key-list", "app/many/48")
        self.click("#key-list button")
        self.wait_for("#key", f"{MARKUP}\n\\x00\\xff")
        self.picture("keys")
        self.browser.set_window_size(420, 2600)
        self.picture("narrow")
        self.assertTrue(self.browser.execute_script("return document.body.scrollWidth <= innerWidth"))
        self.click("#keys-next")
        self.wait(lambda: self.text("#key-list button").split()[-2:] == ["app/many/59", "z"])
        self.click("#keys-previous")
        self.wait_for("#key-list", MARKUP)
        self.type(prefix=f"app/{MARKUP} +")
        self.wait(lambda: self.text("#key-list button") == f"app/{MARKUP} +&")
        self.type(prefix="sec")
        self.wait_for("#keys", "No key that you may read has this prefix.")

    def remove_user(self) -> None:
        self.node.users.put("eve", None)
        self.node.users.recheck_held()

    async def test_timeline_keys_and_session(self) -> None:
        self.write(*(b"app/many/%02d" % number for number in range(60)), b"app/ab", b"app/a b", b"app/a  b")
        self.write(b"app/x/\\xff", b"app/x/\xff", value=b"\\xff \xff \\x00 \0")
        self.write(b"app/x/large", value=b"word\n" * 20_000)
        self.node.adapters = [
            {"adapter": "libvirt", "state": "connected", "where": f"qemu:///{'x' * 99}", "problem": ""}
        ]
        self.node.events.add("node_failed", 3, "unreachable without an announcement")
        self.write(b"app/ab ", "app/a\N{NO-BREAK SPACE}b".encode())
        nine_minutes_ago_ms = round((reactor.seconds() - 540) * 1000)
        self.api._dashboard.live._standings.observe(self.node.status(), nine_minutes_ago_ms, 0.0)
        self.api.start()
        await deferToThread(self.take_steps)

    def take_steps(self) -> None:
        with chromium() as self.browser:
            self.second_tab_follows_the_login_of_the_first()
            self.timeline_shows_ten_minutes_on_request()
            self.election_is_no_alarm_until_it_takes_long()
            self.keys_that_differ_in_spaces_look_different()
            self.refresh_keeps_the_page_and_the_open_key()
            self.open_key_is_in_view_on_a_phone()
            self.long_prefix_is_explained()
            self.bytes_look_different_from_text_and_a_cut_value_names_the_command()
            self.page_fits_the_smallest_width_and_large_text()
            self.expired_session_leads_to_the_login_form()

    def second_tab_follows_the_login_of_the_first(self) -> None:
        self.browser.get(f"http://{self.address}/")
        self.wait_for("#login", "Log in")
        waiting = self.browser.current_window_handle
        self.browser.switch_to.new_window("tab")
        self.browser.get(f"http://{self.address}/")
        self.log_in()
        self.wait_for("#user", "eve")
        self.browser.close()
        self.browser.switch_to.window(waiting)
        self.wait_for("#headline", "n1 is master")

    def timeline_shows_ten_minutes_on_request(self) -> None:
        self.assertFalse(self.is_drawn_normal(1, time.time() - 500))
        Select(self.find("#span")).select_by_visible_text("10 min")
        self.wait(lambda: self.is_drawn_normal(1, time.time() - 500))
        self.picture("ten-minutes")

    def election_is_no_alarm_until_it_takes_long(self) -> None:
        self.record("#headline")
        self.node.master = None
        self.wait_for("#summary", "No master", "Cannot commit")
        self.assertEqual(
            [each.partition(".")[0] for each in self.recorded()][1:], ["The master is changing", "No master"]
        )
        self.node.master = 1

    def keys_that_differ_in_spaces_look_different(self) -> None:
        self.wait_for("#key-list", "app/a\\u{a0}b")
        buttons = self.browser.find_elements(By.CSS_SELECTOR, "#key-list button")[:5]
        two_spaces, one_space, no_space, trailing_space, _ = (each.rect["width"] for each in buttons)
        self.assertTrue(two_spaces > one_space > no_space < trailing_space)
        self.assertEqual([len(each.find_elements(By.CLASS_NAME, "space")) for each in buttons], [2, 1, 0, 1, 0])
        buttons[0].click()
        self.wait_for("#key", "1 write")
        self.picture("spaces")

    def refresh_keeps_the_page_and_the_open_key(self) -> None:
        self.find("#keys-next").send_keys(Keys.ENTER)
        self.wait_for("#key-list", "app/many/59")
        self.assertTrue(self.has_focus("#key-list button"))  # the last page has no Next button
        self.press(Keys.ENTER)
        self.wait_for("#key", "app/many/45", "1 write")
        blockingCallFromThread(reactor, self.write, b"app/many/45", b"app/many/99", value=b"changed")
        self.click("#key-search button")
        self.wait_for("#key-list", "app/many/99")
        self.wait_for("#key", "app/many/45", "changed")
        self.assertEqual(self.text("#key-list [aria-current]"), "app/many/45")

    def open_key_is_in_view_on_a_phone(self) -> None:
        phone = {"width": 375, "height": 667, "deviceScaleFactor": 1, "mobile": True}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
        self.browser.execute_script("scrollTo(0, 0)")
        self.picture("phone")
        self.click("#key-list li:nth-child(2) button")
        self.wait_for("#key", "app/many/46", "1 write")
        script = "const box = arguments[0].getBoundingClientRect(); return [box.top, box.right, box.bottom]"
        top, right, bottom = self.browser.execute_script(script, self.find("#key"))
        self.assertTrue(top >= 0 and right <= phone["width"] and bottom <= phone["height"], (top, right, bottom))
        self.picture("phone-key")

    def long_prefix_is_explained(self) -> None:
        for length in 20_000, 16_350:  # only the headers take the second one over the node's limit
            self.paste("prefix", "k" * length)
            self.wait_for("#keys", f"This prefix is too long: it has {length:,} characters.")

    def bytes_look_different_from_text_and_a_cut_value_names_the_command(self) -> None:
        self.paste("prefix", "app/x/")
        self.wait(lambda: self.text("#key-list button").split() == ["app/x/\\xff", "app/x/large", "app/x/\\xff"])
        self.assertEqual([self.text(f"#key-list li:nth-child({row}) .escape") for row in (1, 3)], ["", "\\xff"])
        self.click("#key-list button")
        self.wait_for("#key pre", "\\xff \\xff \\x00 \\x00")
        self.assertEqual(self.text("#key .escape").split(), ["\\xff", "\\x00"])
        self.picture("bytes")
        self.click("#key-list li:nth-child(2) button")
        self.wait_for("#key", "98 KiB, of which the first 64 KiB are shown", "run vbcast kv get app/x/large")

    def page_fits_the_smallest_width_and_large_text(self) -> None:
        for width, font_px in (320, 16), (320, 32), (800, 16), (1280, 32):
            screen = {"width": width, "height": 1900, "deviceScaleFactor": 1, "mobile": False}
            self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
            self.browser.execute_cdp_cmd("Page.setFontSizes", {"fontSizes": {"standard": font_px}})
            self.wait(lambda px=font_px: self.find("html").value_of_css_property("font-size") == f"{px}px")
            self.browser.execute_script("scrollTo(0, 0)")
            self.picture(f"width-{width}-font-{font_px}")
            self.assertEqual(self.browser.execute_script(LAYOUT_FAULTS_SCRIPT), [], (width, font_px))

    def expired_session_leads_to_the_login_form(self) -> None:
        self.node.users.signed_sessions._wall_s = lambda: time.time() + 2 * SESSION_S
        self.wait_for("#login", "Your session has ended.")
        self.assertNotIn("app/many", self.browser.page_source)
        self.log_in()
        self.wait_for("#headline", "n1 is master")
