"""The managers of the examples and the manual give equal bytes for equal states, which corruption checks compare."""

import ast
import re
import runpy

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, EXAMPLES, first_example
from txvbcast.interfaces import Tx
from txvbcast.testing import MemoryCluster
from txvbcast.wire.messages import Mode


def visits():
    """Return the manager of ``web_node.tac``, without starting its node."""
    (definition,) = (
        each for each in ast.parse((EXAMPLES / "web_node.tac").read_text()).body if isinstance(each, ast.ClassDef)
    )
    definition.decorator_list = []
    exec(ast.unparse(definition), names := {"Tx": Tx})
    return names["Visits"]()


#: For each file that defines ``snapshot()`` in a manager without a database: its factory, and some payloads.
MANAGERS = {
    "examples/counter.py": (lambda: runpy.run_path(str(EXAMPLES / "counter.py"))["CounterManager"](100), [b"+1"]),
    "examples/plugin_package/bounded_counter/manager.py": (
        lambda: runpy.run_path(str(EXAMPLES / "plugin_package/bounded_counter/manager.py"))["Counter"]("counter", 100),
        [b"+1"],
    ),
    "examples/web_node.tac": (visits, [b""]),
    "docs/development/embedding.md": (lambda: first_example("development/embedding.md")["Seats"](), [b"row 7"]),
    "docs/development/resource-managers.md": (
        lambda: first_example("development/resource-managers.md")["Accounts"]("accounts", ":memory:"),
        [b"zoe 5", b"ann 10", b"max 1", b"ann -3"],
    ),
}


class StableSnapshotTests(unittest.SynchronousTestCase):
    def test_every_example_is_listed(self):
        paths = [path for path in (*EXAMPLES.rglob("*"), *DOCS.rglob("*")) if path.suffix in (".py", ".tac", ".md")]
        found = {str(path.relative_to(ROOT)) for path in paths if re.search("(?m)^ +def snapshot\\(", path.read_text())}
        self.assertEqual(found, MANAGERS.keys())

    def test_restored_node_agrees_with_the_others(self):
        for name, (make, payloads) in MANAGERS.items():
            cluster = MemoryCluster(make, snapshot_every=1)
            for is_down in False, True, False:
                if is_down:
                    cluster.crash(3)
                for payload in payloads * 2:
                    cluster.submit(payload, node=1)
                cluster.recover()
            self.assertTrue(cluster.simulation.node(3).observed.is_restored, name)
            report = cluster.wait(cluster.simulation.node(1).driver.check_corruption(5.0))
            self.assertEqual((report["result"], report["not_compared"]), ("ok", []), name)

    def test_order_of_insertion_does_not_change_the_bytes(self):
        for name, (make, payloads) in MANAGERS.items():
            snapshots = set()
            for ordered in payloads[:3], payloads[:3][::-1]:
                manager = make()
                for seq, payload in enumerate(ordered, 1):
                    manager.commit(Tx(manager.name, payload, Mode.BROADCAST, f"1.1.{seq}", 0, seq))
                snapshots.add(manager.snapshot())
            self.assertEqual(len(snapshots), 1, name)
