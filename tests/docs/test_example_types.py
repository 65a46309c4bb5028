"""The Python examples pass ``mypy --strict``."""

import os
import re
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import EXAMPLES, PAGES, blocks
from tests.tiers import cpu_bound, thorough

#: The names under which other examples import a page's first example.
MODULES = {"embedding_1": "seats", "resource_managers_1": "accounts_plugin", "sql_1": "sql_seats"}

#: Each ``type: ignore`` marks an error that must be found, because ``--strict`` reports an unused one.
APPLICATION = """\
from txvbcast import Absence, Service
from txvbcast import Servise  # type: ignore[attr-defined]
from txvbcast.events import Event

class Observer:
    def observe(self, event: Event) -> None:
        if event["kind"] == "node_inactive":
            print(event["expected_ms"] + 1)

async def use(service: Service) -> int:
    service.observe(Observer())
    service.observe(object())  # type: ignore[arg-type]
    absence: Absence = await service.begin_change("snapshot")
    service.end_change(absence.change_id)
    return service.status()["members"][0]["node_id"]
"""


def examples() -> dict[str, str]:
    """Return the source of each example in the manual, and of the example applications, by module name."""
    found = {}
    for page in PAGES:
        stem = re.sub(r"\W", "_", page.parent.name if page.stem == "README" else page.stem)
        if page.parent.name == "reference":  # some of these pages have the name of a page of the guide
            stem = f"reference_{stem}"
        for number, source in enumerate(blocks(page.read_text(), "python"), 1):
            found[MODULES.get(f"{stem}_{number}", f"{stem}_{number}")] = source
    # adapter.py is left out, because it calls methods of zope interfaces, which needs the mypy-zope plugin.
    for name in ("client.py", "client_twisted.py", "counter.py", "watch_balloon.py", "web_node.tac"):
        found[f"example_{Path(name).stem}"] = (EXAMPLES / name).read_text()
    found["example_scheduler"] = (EXAMPLES / "scheduler/scheduler.py").read_text()
    return found


@cpu_bound
@thorough
class TypeTests(unittest.TestCase):
    timeout = 600

    def test_examples_pass_mypy_strict(self) -> None:
        """Run mypy as a reader would, without this project's settings and plugins."""
        folder = Path(self.mktemp())
        folder.mkdir(parents=True)
        for name, source in {**examples(), "application": APPLICATION}.items():
            (folder / f"{name}.py").write_text(source)
        # As for an installed package, errors inside txvbcast are not reported.
        options = "--config-file=", "--strict", "--follow-imports=silent", f"--cache-dir={ROOT}/.mypy_cache/examples"
        done = subprocess.run(
            [sys.executable, "-m", "mypy", *options, "."],
            cwd=folder,
            env={**os.environ, "MYPYPATH": str(ROOT), "PYTHONPATH": ""},
            capture_output=True,
            text=True,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_database_examples_pass_mypy_with_the_projects_settings(self) -> None:
        # Both import the bank's sandbox, under different names. They need a run each, but can share the cache.
        bank, seats = EXAMPLES / "postgres_bank", EXAMPLES / "sql_seats"
        for arguments in (
            (*bank.glob("*.py"), bank / "bank", bank / "sandbox"),
            ("--explicit-package-bases", *seats.glob("*.py"), seats / "sandbox"),
        ):
            command = [sys.executable, "-m", "mypy", f"--cache-dir={ROOT}/.mypy_cache/databases", *arguments]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
