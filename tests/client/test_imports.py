"""Only the Twisted client loads Twisted, and the package's names are there although it imports them late."""

import subprocess
import sys

from twisted.trial import unittest

from tests import ROOT
from txvbcast import client


def output_of(program: str) -> list[str]:
    ran = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    return ran.stdout.split()


class ImportTests(unittest.SynchronousTestCase):
    def test_blocking_and_asyncio_clients_load_no_twisted(self) -> None:
        imports = "from txvbcast.client import Credentials, ConditionFailed, Unreachable, aio, blocking, steps"
        self.assertNotIn("twisted", output_of(f"import sys; {imports}; print(*sys.modules)"))

    def test_every_exported_name_is_listed_and_imports(self) -> None:
        listed = "import txvbcast.client as c; assert {*c.__all__} <= {*dir(c)}; c.steps.PutOp"
        names = output_of(f"{listed}; from txvbcast.client import *; print(*globals())")
        self.assertEqual(set(client.__all__) - set(names), set())

    def test_unknown_name_is_an_attribute_error(self) -> None:
        self.assertFalse(hasattr(client, "no_such_name"))
