"""``vbcast inactive run`` with real nodes that restart or are paused during the job."""

import os
import subprocess
import sys
from pathlib import Path

from tests import ROOT
from tests.cluster.running import ClusterCase
from tests.cluster.test_freeze_hook import LONG_ABSENCE, address
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended

MAIN = "from txvbcast.cli.main import main; raise SystemExit(main())"


@extended
class JobTests(ClusterCase):
    """Jobs for node 3."""

    def setUp(self) -> None:
        super().setUp()
        self.start(3)

    def job(self, through: tuple[int, ...], *options: str, code: Path = ROOT) -> subprocess.Popen[str]:
        """Start a job that prints a line, and runs until its input is closed."""
        nodes = ",".join(address(self.cluster[k]) for k in through)
        words = [sys.executable, "-c", MAIN, "--node", nodes, "inactive", "run", "--kind", "snapshot"]
        words += ["--member", "3", "--wait", "60s", *options, "--", "sh", "-c", "echo began; cat"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        environment = {**os.environ, "PYTHONPATH": str(code)}
        job = self.enterContext(subprocess.Popen(words, env=environment, text=True, **pipes))
        self.addCleanup(job.kill)
        return job

    def running(self, through: tuple[int, ...], *options: str) -> subprocess.Popen[str]:
        job = self.job(through, *options)
        self.assertEqual(job.stdout.readline(), "began\n")
        return job

    def held(self, k: int) -> list[dict]:
        return [each for each in self.cluster[k].api.get("/v1/inactive").objects("changes") if not each["outcome"]]

    def finish(self, job: subprocess.Popen[str]) -> None:
        self.assertEqual((job.communicate(timeout=60), job.returncode), (("", ""), 0))
        self.wait_until("node 3 has no absence", lambda: not self.held(3))
        self.assertEqual(
            {each["outcome"] for each in self.cluster[3].api.get("/v1/inactive").objects("changes")}, {"done"}
        )

    def test_jobs_extend_and_end_their_absences_after_the_announcing_node_restarts(self) -> None:
        explicit, estimated = self.running((2,), "--expect", "30m"), self.running((2,))
        self.cluster[2].kill()
        self.restart(2)
        self.wait_until("the replacement", lambda: self.cluster[2].status() is not None and bool(self.held(2)))
        self.assertEqual(explicit.communicate(timeout=60), ("", ""))
        self.wait_until("its extension", lambda: self.held(2)[0]["expected_ms"] >= 20_000)
        self.finish(estimated)

    def test_another_node_extends_the_absence_while_the_announcing_node_is_paused(self) -> None:
        job = self.running((3, 1))
        self.cluster[3].freeze()
        self.addCleanup(self.cluster[3].thaw)
        self.wait_until("the replacement", lambda: any(each["expected_ms"] >= 20_000 for each in self.held(1)))
        self.cluster[3].thaw()
        self.finish(job)
        self.assertEqual(self.events(1, "node_failed"), [])

    def test_replacement_is_extended_before_its_short_estimate_expires(self) -> None:
        job = self.running((2, 1), "--fact", "expected_s=1.8")
        self.cluster[2].kill()
        self.restart(2)

        def is_extended(k: int) -> bool:
            return self.cluster[k].status() is not None and any(each["expected_ms"] >= 20_000 for each in self.held(k))

        self.wait_until("the replacement", lambda: is_extended(1) or is_extended(2))
        self.assertEqual((job.communicate(timeout=60), job.returncode), (("", ""), 0))

    def test_explicit_duration_expires_with_a_warning(self) -> None:
        job = self.running((3,), "--expect", "1s", "--force")
        self.wait_until("the expiry", lambda: not self.held(3))
        self.assertIn("expired before the command finished", job.communicate(timeout=60)[1])
        self.assertEqual(job.returncode, 0)

    def test_forced_command_does_not_run_if_its_queued_absence_is_ended(self) -> None:
        self.cluster[2].api.send("POST", "/v1/inactive", body=LONG_ABSENCE, wait_s=60)
        for code in (ROOT, tree_of(LAST_RELEASE)):
            job = self.job((3,), "--force", code=code)
            self.wait_until("the queue", lambda: bool(self.cluster[3].api.get("/v1/inactive").objects("queued")))
            self.cluster[1].api.send("DELETE", "/v1/inactive", {"member": 3})
            output, errors = job.communicate(timeout=60)
            self.assertEqual((output, job.returncode), ("", 1), errors)
            self.assertIn("was ended while it was waiting", errors)
        self.cluster[2].api.send("DELETE", "/v1/inactive")
