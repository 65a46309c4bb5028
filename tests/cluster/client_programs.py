"""Run the programs in ``tests/cluster/clients``, and HAProxy as ``examples/haproxy`` configures it."""

import contextlib
import itertools
import json
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests import ROOT
from tests.tools import path_with, tool
from txvbcast.security.credentials import CredentialFiles

PROGRAMS = ROOT / "tests/cluster/clients"


@contextlib.contextmanager
def _running(command: Sequence[object], log: Path, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command during the block, and then kill it with its children."""
    with log.open("ab") as file:
        options = {"stdout": file, "stderr": file, **options}
        process = subprocess.Popen(list(map(str, command)), start_new_session=True, **options)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class ClientProgram:
    """The output of a running client. ``tests/cluster/clients/client.py`` describes the fields.

    :param prefix: a prefix that the client watches, instead of writing and watching ``tick``.
    """

    def __init__(self, kind: str, prefix: str = "") -> None:
        self.kind = kind
        self._prefix = prefix
        self._lines: list[tuple[float, dict[str, Any]]] = []

    @contextlib.contextmanager
    def running(self, endpoints: Sequence[str], files: CredentialFiles | None, logs: Path) -> Iterator[ClientProgram]:
        """Run the client during the block."""
        is_npm = self.kind.startswith("npm")
        interpreter, script = ("clients-node", "client.js") if is_npm else ("clients-python", "client.py")
        tls = () if files is None else (files.ca, files.certificate, files.key)
        command = [tool(interpreter), PROGRAMS / script, self.kind, self._prefix, ",".join(endpoints), *tls]
        environment = {"PATH": path_with("etcdctl")}
        with _running(command, logs / f"{self.kind}.log", stdout=subprocess.PIPE, env=environment) as process:
            threading.Thread(target=self._read, args=(process.stdout,), daemon=True).start()
            yield self

    def _read(self, output: Any) -> None:
        with output:
            for line in output:
                self._lines.append((time.monotonic(), json.loads(line)))

    def values(self, field: str, begin_s: float = 0.0, end_s: float = math.inf) -> list[Any]:
        """Return the values of a field that were reported between two times."""
        return [line[field] for at_s, line in tuple(self._lines) if field in line and begin_s <= at_s < end_s]

    def longest_wait_s(self, field: str, begin_s: float, end_s: float) -> float:
        """Return the longest interval between two times in which a field was not reported."""
        times_s = [at_s for at_s, line in tuple(self._lines) if field in line and begin_s < at_s < end_s]
        return max(later_s - at_s for at_s, later_s in itertools.pairwise([begin_s, *times_s, end_s]))


@contextlib.contextmanager
def haproxy(directory: Path, replacements: Mapping[str, str]) -> Iterator[Path]:
    """Run HAProxy in a directory with the example's configuration and some replacements. Yield the path of its log."""
    text = (ROOT / "examples/haproxy/haproxy.cfg").read_text()
    for old, new in replacements.items():
        assert old in text, old
        text = text.replace(old, new)
    (directory / "haproxy.cfg").write_text(text)
    with _running([tool("haproxy"), "-db", "-f", "haproxy.cfg"], directory / "haproxy.log", cwd=directory):
        yield directory / "haproxy.log"
