"""Tests of the declared type of a node's status."""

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
from txvbcast.events import Event
from txvbcast.wire.problems import ProblemKind
from txvbcast.wire.status import NodeStatus

def check(status: NodeStatus) -> None:
    print(status["master"], status["members"][0]["standing"])
    print(status["mastre"])
    print(status["members"][0]["standnig"])
    print(status.get("level"), status.get("levle"))
    print(status["security"] and status["security"].get("problms", []))
    print(status["standing"] == "faild", status["role"] in ("master", "folower"))

def observe(event: Event, error: ProblemKind) -> Event:
    print(event["kind"] == "node_inactve", "stat" in event, "state" in event, error == "not_found")
    if event["kind"] == "own_standing":
        print(event["expected_ms"], event.get("before") == "nromal")
    return {"kind": "member_removed", "reason": "", "sek": 1}
"""


class DeclaredTypeTests(unittest.SynchronousTestCase):
    def test_example_in_the_manual_has_exactly_the_declared_fields(self) -> None:
        """Conversion rejects missing fields and wrong types, and drops undeclared fields."""
        self.assertEqual(msgspec.convert(real_status(), NodeStatus), real_status())

    @extended
    def test_misspelt_name_or_value_fails_the_type_checker(self) -> None:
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
        command += ["--follow-imports=skip", str(program)]
        command += [str(ROOT / f"txvbcast/{name}.py") for name in ("events", "wire/problems", "wire/status")]
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        misspelt = ["mastre", "standnig", "levle", "problms", "faild", "folower"]
        misspelt += ["node_inactve", '"stat"', "not_found", "expected_ms", "nromal", "return value"]
        errors = re.findall("error: (.*)", output)
        self.assertEqual(len(errors), len(misspelt), output)
        for word, error in zip(misspelt, errors, strict=True):
            self.assertIn(word, error)


class OtherVersionTests(unittest.SynchronousTestCase):
    def test_complete_status_keeps_its_values(self) -> None:
        status = real_status()
        status["security"] |= {"expiring_ca": None, "missing_hosts": [], "problems": [], "auto_renew": False}
        status["security"] |= dict.fromkeys(("lifetime_ms", "ca_valid_ms", "client_valid_ms")) | {"member_keys": []}
        self.assertEqual(complete(status), status)

    def test_missing_fields_are_added_with_their_declared_types(self) -> None:
        reported = {"node_id": 1, "linked": False, "standing": "normal", "role": "member"}
        status = complete({"standing": "normal", "state": "normal", "role": "master", "members": [reported]})
        self.assertEqual(msgspec.convert(status, NodeStatus), status)
        self.assertEqual((status["kv_stores"], status["security"], status["performed"]), ([], None, None))
        (member,) = status["members"]
        self.assertEqual((member["has_joined"], member["has_named_disk"], member["linked"]), (True, True, False))

    def test_value_that_a_later_version_adds_is_kept(self) -> None:
        status = complete({"state": "dozing", "actions": [{"last_outcome": "paused"}]})
        self.assertEqual((status["state"], status["actions"][0]["last_outcome"]), ("dozing", "paused"))

    def test_values_of_another_type_are_ignored(self) -> None:
        status = complete({"disk": 3, "hooks": "none", "stopped": [2, "three"], "quorum": []})
        self.assertEqual((status["disk"], status["hooks"], status["stopped"]), (None, [], [2]))
        self.assertFalse(status["quorum"]["ok"])
