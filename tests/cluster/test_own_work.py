"""A master on a healthy machine stays and reports no lack of CPU, however much its own work delays its timers."""

import itertools
import os
import time
from pathlib import Path

from tests import ROOT
from tests.cluster.load import COMMITTED, Submission
from tests.cluster.running import ClusterCase, set_heartbeat
from tests.tiers import exclusive, thorough
from txvbcast.node.slowness import RECOVERY_S, REPORT_AFTER_S, STARVED_AFTER_S

#: A resource manager that does the work of ``tests.gil`` that a payload names, on the node that has the option.
PLUGIN = """
import threading
from twisted.plugin import IPlugin
from zope.interface import implementer, provider
from tests import gil
from txvbcast.interfaces import IResourceManager, IResourceManagerFactory

@provider(IPlugin, IResourceManagerFactory)
@implementer(IResourceManager)
class Worker:
    name = plugin = "worker"
    required_mode = "broadcast"
    applied_seq = 0

    @classmethod
    def make(cls, name, options):
        made = cls()
        made.works = options["works"]
        return made

    def commit(self, tx):
        name, seconds, where = tx.payload.decode().split()
        if self.works:
            thread = threading.Thread(target=gil.WORK[name], args=(float(seconds),))
            thread.start() if where == "thread" else thread.run()
        return b""

    def snapshot(self, *arguments):
        return b"state"

    prepare = abort = restore = snapshot
"""


@thorough
@exclusive
class OwnWorkTests(ClusterCase):
    def setUp(self):
        super().setUp()
        plugins = Path(self.mktemp()).absolute()
        (plugins / "twisted/plugins").mkdir(parents=True)
        (plugins / "twisted/plugins/worker.py").write_text(PLUGIN)
        os.environ["PYTHONPATH"] = f"{plugins}:{ROOT}"
        for k, node in self.make(3).nodes.items():
            managers = f"[{{name: kv, plugin: kv}}, {{name: worker, plugin: worker, options: {{works: {k == 1}}}}}]"
            node.config.write_text(f"{node.config.read_text()}resource_managers: {managers}\nsnapshot_every: 1MiB\n")
            set_heartbeat([node.config], "interval: 100ms, timeout: 8s")  # a long call is no failure
        self.run_cluster()
        time.sleep(RECOVERY_S + REPORT_AFTER_S)
        self.numbers = itertools.count()

    def check_cluster(self):
        self._check_for_defects()  # the other checks need a log that no snapshot has compacted

    def assert_harmless(self, work):
        """Repeat ``work`` for longer than a starved master stays."""
        until_s = time.monotonic() + 1.5 * STARVED_AFTER_S
        while time.monotonic() < until_s:
            work()
        self.assertEqual(self.cluster[1].status()["slowness"]["late_ms"], 0)
        self.assertEqual(self.events(2, "master_changed"), [])

    def commit(self, payload):
        done = self.submit(Submission(f"work-{next(self.numbers)}", 1, "worker", payload, "broadcast", timeout_s=60))
        self.assertEqual(done.kind, COMMITTED)

    def test_manager_that_repeats_c_calls_in_the_reactor_or_in_a_thread(self):
        self.assert_harmless(lambda: self.commit(b"c_call 0.3 reactor"))
        self.assert_harmless(lambda: self.commit(b"c_call 0.3 thread"))

    @thorough
    def test_long_c_call_python_code_and_garbage_collections(self):
        for payload in (b"c_call 3 reactor", b"python 0.3 reactor", b"collections 0.5 reactor"):
            self.assert_harmless(lambda payload=payload: self.commit(payload))

    @thorough
    def test_heavy_load_snapshots_and_large_lists(self):
        api = self.cluster[1].api

        def write():
            first = 128 * next(self.numbers)
            puts = [{"put": f"key{(first + k) % 50_000}", "value": "v" * 200} for k in range(128)]
            api.send("POST", "/v1/kv", body={"then": puts})

        with self.load(1, per_s=2000):
            self.assert_harmless(write)
        self.assertGreater(self.cluster[1].status()["state_on_disk"]["made"], 0)
        self.assert_harmless(lambda: api.get("/v1/kv", {"prefix": "key"}))
