"""Tests of the declared type of a node's status."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import msgspec
from twisted.trial import unittest

from tests.api.http.test_metrics import ROOT, real_status
from tests.tiers import extended
from txvbcast.admin_client.status_fields import complete
from txvbcast.wire.status import NodeStatus

PROGRAM = """\
from txvbcast.wire.status import NodeStatus

def check(status: NodeStatus) -> None:
    print(status["master"], status["members"][0]["standing"])
    print(status["mastre"])
    print(status["members"][0]["standnig"])
    print(status.get("level"), status.get("levle"))
    print(status["security"] and status["security"].get("problms", []))
"""


class DeclaredTypeTests(unittest.SynchronousTestCase):
    def test_example_in_the_manual_has_exactly_the_declared_fields(self) -> None:
        """Conversion rejects missing fields and wrong types, and drops undeclared fields."""
        self.assertEqual(msgspec.convert(real_status(), NodeStatus), real_status())

    @extended
    def test_misspelt_field_fails_the_type_checker(self) -> None:
        program = Path(self.mktemp() + ".py").absolute()
        program.write_text(PROGRAM)
        command = [
            sys.executable,
            "-m",
            "mypy",
            f"--config-file={ROOT / 'pyproject.toml'}",
            f"--cache-dir={os.devnull}",
        ]
        # Skipping other imports keeps mypy from checking the whole package.
        command += ["--follow-imports=skip", str(program), str(ROOT / "txvbcast/wire/status.py")]
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        misspelt = ["mastre", "standnig", "levle", "problms"]
        self.assertEqual(re.findall(r'error: .* has no key "(\w+)"', output), misspelt, output)
        self.assertIn("Found 4 errors", output)


class OtherVersionTests(unittest.SynchronousTestCase):
    def test_complete_status_keeps_its_values(self) -> None:
        status = real_status()
        status["security"] |= {"expiring_ca": None, "missing_hosts": [], "problems": [], "auto_renew": False}
        status["security"] |= dict.fromkeys(("lifetime_ms", "ca_valid_ms", "client_valid_ms"))
        self.assertEqual(complete(status), status)

    def test_missing_fields_are_added_with_their_declared_types(self) -> None:
        status = complete({"node_id": 1, "members": [{"node_id": 1, "linked": False}]})
        self.assertEqual(msgspec.convert(status, NodeStatus), status)
        self.assertEqual((status["kv_stores"], status["security"], status["performed"]), ([], None, None))
        (member,) = status["members"]
        self.assertEqual((member["has_joined"], member["has_named_disk"], member["linked"]), (True, True, False))

    def test_values_of_another_type_are_ignored(self) -> None:
        status = complete({"disk": 3, "hooks": "none", "stopped": [2, "three"], "quorum": []})
        self.assertEqual((status["disk"], status["hooks"], status["stopped"]), (None, [], [2]))
        self.assertFalse(status["quorum"]["ok"])
