"""Headless Chromium for the dashboard tests."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import TimeoutException, WebDriverException
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.ui import WebDriverWait
from twisted.trial import unittest

from tests.patience import WAIT_S

#: Disable background activity, so that the browser only connects to the nodes.
_OPTIONS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--hide-scrollbars",
)  # fmt: skip


@contextlib.contextmanager
def chromium(
    width: int = 1280, height: int = 900, scale: float = 1.0, ca: Path | None = None
) -> Iterator[webdriver.Chrome]:
    """Start a browser that has an empty profile.

    :param ca: the CA that the browser trusts. Without one, it accepts every certificate.
    :raises unittest.SkipTest: if Chromium or its driver is not installed.
    """
    program, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if program is None or driver is None:
        raise unittest.SkipTest("chromium or chromedriver is missing")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    options.set_capability("acceptInsecureCerts", ca is None)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
        shape = [f"--window-size={width},{height}", f"--force-device-scale-factor={scale}"]
        for option in (*_OPTIONS, *as_root, *shape, f"--user-data-dir={profile}"):
            options.add_argument(option)
        environment = None if ca is None else {**os.environ, "HOME": _home_that_trusts(ca, Path(profile))}
        browser = webdriver.Chrome(options=options, service=Service(driver, env=environment))
        try:
            yield browser
        finally:
            browser.quit()


def _home_that_trusts(ca: Path, home: Path) -> str:
    """Import a CA into the certificate database under ``home``, as a user does in the browser's settings."""
    if shutil.which("certutil") is None:
        raise unittest.SkipTest("certutil is missing")
    database = home / ".pki" / "nssdb"
    database.mkdir(parents=True)
    for arguments in (("-N", "--empty-password"), ("-A", "-n", "cluster", "-t", "C,,", "-i", str(ca))):
        subprocess.run(["certutil", "-d", f"sql:{database}", *arguments], check=True)
    return str(home)


#: Collect every text that the elements of a selector have from now on.
_RECORD_SCRIPT = """
const record = () => document.querySelectorAll(arguments[0]).forEach((each) => recorded.add(each.textContent));
window.recorded = new Set();
new MutationObserver(record).observe(document, { subtree: true, childList: true, characterData: true });
record();
"""

_LANE_SCRIPT = """
const [member, atS] = arguments;
const [canvas, span] = ['time', 'span'].map((id) => document.getElementById(id));
const row = document.querySelector(`#members [data-row="${member}"]`);
const x = 0.8 * canvas.width * (1 - (Date.now() - 1000 * atS) / span.value);
const y = row.offsetTop + row.offsetHeight / 2;
const [red, green, blue, alpha] = canvas.getContext('2d').getImageData(x, y, 1, 1).data;
return x < 0 ? null : alpha > 200 && green > red + 40 && green > blue;
"""


class Page:
    """A test case mixin that uses the dashboard in ``browser``. Its methods block.

    Set ``TXVBCAST_SCREENSHOTS`` to a directory to keep a picture of each step.
    """

    browser: webdriver.Chrome

    def find(self, selector: str) -> WebElement:
        return self.browser.find_element(By.CSS_SELECTOR, selector)

    def text(self, selector: str) -> str:
        return "\n".join(each.text for each in self.browser.find_elements(By.CSS_SELECTOR, selector))

    def wait(self, condition: Callable[[], object]) -> None:
        """Wait for a condition. Reading an element that the page replaces raises one of several exceptions."""
        try:
            WebDriverWait(self.browser, WAIT_S, 0.1, [WebDriverException]).until(lambda _: condition())
        except TimeoutException:
            raise TimeoutError(f"the page shows: {self.text('body')}") from None

    def wait_for(self, selector: str, *texts: str) -> None:
        self.wait(lambda: all(map(self.text(selector).__contains__, texts)))

    def click(self, selector: str) -> None:
        """Click an element, as soon as there is one."""
        self.wait(lambda: self.find(selector).click() is None)

    def type(self, **fields: str) -> None:
        for name, text in fields.items():
            field = self.browser.find_element(By.NAME, name)
            field.clear()
            field.send_keys(text)

    def paste(self, name: str, text: str) -> None:
        """Replace the text of a field at once."""
        script = "arguments[0].value = arguments[1]; arguments[0].dispatchEvent(new Event('input', { bubbles: true }))"
        self.browser.execute_script(script, self.browser.find_element(By.NAME, name), text)

    def press(self, *keys: str) -> None:
        self.browser.switch_to.active_element.send_keys(*keys)

    def has_focus(self, selector: str) -> bool:
        return bool(self.browser.execute_script("return document.activeElement.matches(arguments[0])", selector))

    def record(self, selector: str) -> None:
        """Start collecting the texts of some elements for :meth:`recorded`, however briefly they are shown."""
        self.browser.execute_script(_RECORD_SCRIPT, selector)

    def recorded(self) -> list[str]:
        return list(self.browser.execute_script("return [...recorded]"))

    def is_drawn_normal(self, member: int, at_unix_s: float) -> bool | None:
        """Return whether the timeline shows a member as normal at some time, or None if that time is out of view."""
        return self.browser.execute_script(_LANE_SCRIPT, member, at_unix_s)

    def picture(self, name: str) -> None:
        if folder := os.environ.get("TXVBCAST_SCREENSHOTS"):
            self.browser.save_screenshot(f"{folder}/{name}.png")
