"""A real Prometheus that scrapes a cluster of real processes."""

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import yaml
from twisted.trial import unittest

from tests.net.samples import free_port

#: How long to wait for data to appear in Prometheus.
TIMEOUT_S = 60.0


def need_prometheus() -> None:
    """Skip the test if Prometheus is not installed."""
    if shutil.which("prometheus") is None or shutil.which("promtool") is None:
        raise unittest.SkipTest("prometheus is not installed; install the Debian package prometheus")


class Prometheus:
    """A Prometheus server process.

    :param folder: the directory of the files that the configuration refers to, and of the server's data.
    :param tree: the configuration, without the scrape and evaluation intervals.
    """

    def __init__(self, folder: Path, tree: Mapping[str, Any]) -> None:
        config = folder / "prometheus.yml"
        often = dict.fromkeys(("scrape_interval", "scrape_timeout", "evaluation_interval"), "1s")
        config.write_text(yaml.safe_dump({**tree, "global": often}))
        address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{address}"
        self.began_s = time.time()
        self.log = folder / "prometheus.log"
        words = [f"--config.file={config}", f"--storage.tsdb.path={folder / 'tsdb'}", f"--web.listen-address={address}"]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(["prometheus", *words], stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()

    def ask(self, path: str, **query: Any) -> Any:
        """Return the data of an API response, or None while the server is starting.

        :raises AssertionError: if the server rejects the request.
        """
        assert self._process.poll() is None, self.log.read_text()
        try:
            with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(query)}") as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            assert error.code == 503, (query, error.read())
            return None
        except OSError:
            return None

    def seen(self, query: str) -> list[dict[str, Any]]:
        """Return all series that a query has matched since the server started."""
        found = self.ask("query_range", query=query, start=self.began_s, end=time.time(), step=0.5)
        return [] if found is None else list(found["result"])

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` holds, or raise TimeoutError."""
        until_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > until_s:
                raise TimeoutError(f"timed out after {TIMEOUT_S:.0f} s waiting until {what}; the log is {self.log}")
            time.sleep(0.25)
