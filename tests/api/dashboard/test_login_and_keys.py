"""Tests of the dashboard's login form, key browser, members and events, against a fake node."""

from __future__ import annotations

import base64
import os
from collections.abc import Callable
from typing import Any

import bcrypt
from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from twisted.internet import reactor
from twisted.internet.threads import blockingCallFromThread, deferToThread

from tests.api.dashboard.test_dashboard import parse_events
from tests.api.http.test_users import EVE, UsersCase
from tests.cluster.browser import chromium
from tests.tiers import extended
from txvbcast.api.dashboard.recent_events import EVENTS_MAX
from txvbcast.api.http import dashboard_keys
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.http_channel import ApiChannel
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import NOBODY
from txvbcast.security.users import User
from txvbcast.wire.kv_operations import PutOp, encode_command
from txvbcast.wire.users import Allowed, Permission

PASSWORD = "größe: 1"
MARKUP = "<img src=x onerror=\"document.title='harm'\">"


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
class BrowserTests(LoginCase):
    """The dashboard in Chromium. Set ``TXVBCAST_SCREENSHOTS`` to a directory to keep a picture of each step."""

    timeout = 120
    clock: Any = reactor
    browser: webdriver.Chrome

    def text(self, selector: str) -> str:
        return "\n".join(each.text for each in self.browser.find_elements(By.CSS_SELECTOR, selector))

    def wait(self, condition: Callable[[], object]) -> None:
        # An element that is read during a reload raises one of several exceptions.
        WebDriverWait(self.browser, 30, 0.05, [WebDriverException]).until(lambda _: condition())

    def wait_for(self, selector: str, text: str) -> None:
        self.wait(lambda: text in self.text(selector))

    def click(self, selector: str) -> None:
        self.browser.find_element(By.CSS_SELECTOR, selector).click()

    def type(self, **fields: str) -> None:
        for name, text in fields.items():
            field = self.browser.find_element(By.NAME, name)
            field.clear()
            field.send_keys(text)

    def log_in(self, password: str = PASSWORD) -> None:
        self.wait_for("#login", "Log in")
        self.type(user="eve", password=f"{password}\n")

    def picture(self, name: str) -> None:
        if folder := os.environ.get("TXVBCAST_SCREENSHOTS"):
            self.browser.save_screenshot(f"{folder}/{name}.png")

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
