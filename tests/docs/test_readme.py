"""The README stays short, quotes current figures, and runs as written."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.blackbox.machine import isolated, lack
from tests.docs.pages import DOCS, blocks, rows
from tests.tiers import extended, sensitive

README = (ROOT / "README.md").read_text()
PERFORMANCE = (DOCS / "reference/performance.md").read_text()
WORD_LIMIT = 850
#: Sends the dashboard's login request to the address in its argument, and accepts the certificate.
LOGIN = """\
import base64, ssl, sys, urllib.request as http
headers = {"Authorization": "Basic " + base64.b64encode(b"admin:correct horse").decode()}
request = http.Request(sys.argv[1] + "page/session", headers=headers, method="POST")
print("logged in:", http.urlopen(request, context=ssl._create_unverified_context()).status)
"""


def _with_login(block: str) -> str:
    """Make the block that sets the password read one, and then log in at the README's address."""
    if "user password" not in block:
        return block
    (address,) = re.findall(r"<(https://.*?)>", README)
    return f"echo correct horse | {block}python -c {shlex.quote(LOGIN)} {address}\n"


class TextTests(unittest.SynchronousTestCase):
    def test_readme_is_below_the_word_limit(self) -> None:
        self.assertLess(sum(any(map(str.isalnum, word)) for word in README.split()), WORD_LIMIT)

    def test_first_commands_are_the_demo_and_the_tests(self) -> None:
        scripts = [line.split()[0] for line in blocks(README)[0].splitlines()]
        self.assertEqual(scripts, ["scripts/demo", "scripts/test"])

    def test_every_block_of_commands_is_tested(self) -> None:
        """:class:`CommandTests` runs the blocks without a language, so a ``console`` block could fail unnoticed."""
        self.assertEqual(set(re.findall(r"(?m)^```(\w+)$", README)), {"python", "text"})

    def test_table_matches_the_performance_page(self) -> None:
        quoted = [row[1:] for row in rows(README, "## What announcing gains")]
        self.assertEqual(quoted, [row[2:4] for row in rows(PERFORMANCE, "## Stock clients")])

    def test_gain_of_stepping_down_is_the_smallest_on_the_performance_page(self) -> None:
        steps_down, _, silent = (row[1].split() for row in rows(PERFORMANCE, "## Leader election"))
        self.assertIn(f"from {float(silent[0]):.0f} s to under a second", README)
        self.assertLess(float(steps_down[2]), 1)

    def test_rates_match_the_performance_page(self) -> None:
        single, *concurrent, _watchers = (float(row[3]) for row in rows(PERFORMANCE, "## etcd API"))
        self.assertRegex(README, r"(?s)single writes reach a third of.*concurrent requests three quarters")
        self.assertEqual((round(3 * single), {round(4 * each) for each in concurrent}), (1, {3}))
        ratios = [float(row[4]) for row in rows(PERFORMANCE, "### Galera")]
        self.assertIn(f"it reaches {min(ratios):.1f} to {max(ratios):.1f}", README)


@sensitive
@extended
class CommandTests(unittest.TestCase):
    """Installs the working tree from a Git URL, which needs a package index."""

    timeout = 900

    def setUp(self) -> None:
        if reason := lack("namespaces"):
            raise unittest.SkipTest(reason)
        outside = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.repository, self.folder = outside / "repository", outside / "empty"
        self.folder.mkdir()
        self.environment = {
            **{name: value for name, value in os.environ.items() if not re.match("PYTHON|VBCAST_|GIT_", name)},
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PIP_COMPILE": "0",
            "REPOSITORY": self.repository.as_uri(),
        }

    def execute(self, *command: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=400
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def publish(self) -> None:
        """Commit the files of the build to a new repository, so that uncommitted changes are tested too."""
        for name in ("txvbcast", "twisted", "docs"):
            ignored = shutil.ignore_patterns("__pycache__", "*.cache")
            shutil.copytree(ROOT / name, self.repository / name, symlinks=True, ignore=ignored)
        for name in ("pyproject.toml", "setup.py", "README.md"):
            shutil.copy(ROOT / name, self.repository)
        git = "git", "-C", str(self.repository), "-c", "user.name=test", "-c", "user.email=test@example.org"
        for words in ("init", "add .", "commit --no-gpg-sign --message test"):
            self.execute(*git, *words.split())

    def test_commands_and_code_run_unchanged_in_an_empty_directory(self) -> None:
        """The nodes run in their own network namespace, where the README's ports are free."""
        _in_a_clone, install, *commands = blocks(README)
        _lead, program = blocks(README, "python")
        self.publish()
        self.execute("bash", "-ec", install)
        (self.folder / "embed.py").write_text(program)
        commands = [_with_login(block) for block in commands]
        script = "".join(["ip link set lo up\n. .venv/bin/activate\ncommand -v vbcast\n", *commands])
        output = self.execute(*isolated("bash", "-ec", script))
        self.assertTrue(output.startswith(str(self.folder)), output)
        self.assertRegex(
            output, r"(?s)\nhello.*confirmed.*\nworks.*logged in: 200.*committed as entry \d+.*\b[1-9]\d* passed"
        )
