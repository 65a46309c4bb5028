"""Headless Chromium for the dashboard tests."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from twisted.trial import unittest

#: Disable background activity, so that the browser only connects to the nodes.
_OPTIONS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--hide-scrollbars",
)  # fmt: skip


@contextlib.contextmanager
def chromium(width: int = 1280, height: int = 900, scale: float = 1.0) -> Iterator[webdriver.Chrome]:
    """Start a browser that has an empty profile and accepts every certificate.

    :raises unittest.SkipTest: if Chromium or its driver is not installed.
    """
    program, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if program is None or driver is None:
        raise unittest.SkipTest("chromium or chromedriver is missing")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    options.set_capability("acceptInsecureCerts", True)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
        shape = [f"--window-size={width},{height}", f"--force-device-scale-factor={scale}"]
        for option in (*_OPTIONS, *as_root, *shape, f"--user-data-dir={profile}"):
            options.add_argument(option)
        browser = webdriver.Chrome(options=options, service=Service(driver))
        try:
            yield browser
        finally:
            browser.quit()
