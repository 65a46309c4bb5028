"""Leaders that need time to stop, with real nodes: ``vbcast kv lead``, and the asyncio recipe of the manual."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from click.testing import CliRunner

from tests.cluster.leader_gap import STANDBY
from tests.cluster.running import ClusterCase, environment_of_clients
from tests.docs.pages import DOCS, blocks
from tests.patience import WAIT_S
from tests.tiers import exclusive, thorough
from txvbcast.cli.main import root

TTL_S = 6
JOB = Path(__file__).with_name("slow_job.py")
VBCAST = sys.executable, "-m", "txvbcast.cli.main"


class SlowLeaderCase(ClusterCase):
    has_other_clients = True
    timeout = 600

    def begin(self, nodes=3):
        cluster = self.make(nodes)
        for node in cluster.nodes.values():
            text = node.config.read_text()
            self.assertNotIn("\netcd:", text)
            node.config.write_text(text + "etcd: {drain_delay: 2s}\n" * (nodes > 1))
        self.run_cluster()
        self.api = cluster[min(STANDBY, nodes)].api
        self.steps_file, self.log = cluster.directory / "steps", cluster.directory / "leaders.log"
        self.steps_file.touch()

    def vbcast(self, line):
        result = CliRunner().invoke(root, ["--node", self.api.url.removeprefix("https://"), *line.split()])
        self.assertEqual(result.exit_code, 0, result.output)
        return result.stdout.strip()

    def steps(self):
        """Return the time, the token and the word of each step."""
        lines = self.steps_file.read_text().split("\n")[:-1]
        return sorted((float(at_s), int(token), word) for at_s, token, word in map(str.split, lines))

    def queue(self):
        return self.api.get("/v1/kv", {"prefix": "scheduler/"}, WAIT_S).to_json()["items"]

    def contend(self, form, node_id, first_node):
        """Start a contender on a member's machine, and wait until it has joined the queue."""
        if form == "command":
            lead = f"kv lead scheduler --runs-on node{node_id} --ttl {TTL_S}s --".split()
            command = [*VBCAST, *lead, sys.executable, "-IS", JOB]
        else:
            recipe, _, _ = blocks((DOCS / "development/leaders.md").read_text(), "python")
            recipe = recipe.replace("\nasyncio.run(", "\nfrom tests.cluster.slow_job import job\nasyncio.run(")
            command = [sys.executable, "-c", recipe.replace("ttl=20", f"ttl={TTL_S}"), f"node{node_id}"]
        nodes = sorted(self.cluster.nodes.values(), key=lambda node: node.node_id != first_node)
        environment = environment_of_clients(self.cluster)
        environment.update(JOBS=str(self.steps_file), VBCAST_NODE=",".join(node.api.url for node in nodes))
        count = len(self.queue())
        with self.log.open("a") as log:
            process = self.enterContext(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
        self.addCleanup(process.kill)
        self.wait_until("the program contends", lambda: len(self.queue()) > count and self.steps())
        return process

    def signal_machine(self, node_id, holder, number):
        """Signal a node, a contender, and the contender's children."""
        children = Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().split()
        for pid in self.cluster[node_id].pid, holder.pid, *map(int, children):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def pause(self, node_id, forms, announces=True):
        """Freeze the leader's machine until the standby works, and return the time without work.

        The standby also uses the frozen node at first.
        """
        self.wait_home()
        self.steps_file.write_text("")
        holder, standby = self.contend(forms[0], node_id, node_id), self.contend(forms[1], STANDBY, node_id)
        token = self.steps()[0][1]
        if announces:
            self.vbcast(f"inactive begin --member node{node_id} --kind freeze --expect 2m --wait 20s")
        self.signal_machine(node_id, holder, signal.SIGSTOP)
        try:
            self.wait_until("the standby works", lambda: self.steps()[-1][1] > token)
            steps = self.steps()
        finally:
            self.signal_machine(node_id, holder, signal.SIGCONT)
        if announces:
            self.vbcast(f"inactive end --member node{node_id}")
        self.wait_until("the holder rejoins", lambda: len(self.queue()) == 2)
        for process in holder, standby:
            process.terminate()
            self.assertIn(process.wait(WAIT_S), (0, 143), self.log.read_text())
        self.assertEqual((self.queue(), self.steps()[-1][2]), ([], "stopped"))
        former, successor = [step for step in steps if step[1] == token], [step for step in steps if step[1] > token]
        if announces:
            self.assertEqual((former[-1][2], steps[: len(former)]), ("stopped", former), "the leaders overlap")
            self.assertEqual(len({step[1] for step in self.steps()}), 2, "the successor must keep its lock")
        return successor[0][0] - max(at_s for at_s, _, word in former if word == "works")


@thorough
class HandoverTests(SlowLeaderCase):
    def test_successor_starts_after_the_leader_has_stopped(self):
        self.begin()
        self.pause(1, ("command", "recipe"))
        self.pause(3, ("recipe", "command"))

    @thorough
    @exclusive
    def test_announced_gap_is_at_most_a_third_of_the_unannounced_one(self):
        self.begin()
        for node_id in 1, 3:
            for form in "command", "recipe":
                announced_s, silent_s = (self.pause(node_id, (form, form), announces) for announces in (True, False))
                gaps = f"node {node_id}, {form}: {announced_s:.2f} s if announced, otherwise {silent_s:.2f} s"
                sys.stdout.write(f"\n{gaps}")
                self.assertLessEqual(announced_s, silent_s / 3, gaps)


@thorough
class ErrorTests(SlowLeaderCase):
    def test_forced_quorum_ends_the_python_leader_and_the_command_takes_over(self):
        self.begin(nodes=1)
        node, recipe, command = self.cluster[1], self.contend("recipe", 1, 1), self.contend("command", 1, 1)
        token = self.steps()[0][1]
        node.stop()
        self.vbcast(f"members force-quorum {node.config} --yes")
        self.restart(1)
        self.assertEqual(recipe.wait(WAIT_S), 1)
        self.assertIn("ClusterReplaced: a restore or a forced quorum has replaced cluster", self.log.read_text())
        self.wait_until("the command works", lambda: self.steps()[-1][1] > token)
        command.terminate()
        self.assertEqual(command.wait(WAIT_S), 0)

    def test_command_exits_if_its_member_or_its_credentials_are_rejected(self):
        self.begin(nodes=1)
        ca, other = self.cluster.admin.with_name("ca.pem"), self.cluster.directory / "other"
        self.vbcast("user add eve")
        self.vbcast(f"init {other} --nodes 1")
        for options, variables, code, says in (
            (["--runs-on", "x\n"], {}, 2, r"--runs-on: 'x\n' is not a member; use one of node1"),
            ([], {"VBCAST_CERT": "", "VBCAST_CA": ca, "VBCAST_TOKEN": self.vbcast("user token eve")}, 1, "eve"),
            (["--runs-on", "1"], {"VBCAST_CERT": "", "VBCAST_CA": ca, "VBCAST_TOKEN": "wrong"}, 1, "token"),
            ([], {"VBCAST_CERT": other / "certs/admin.pem"}, 3, "certificate"),
        ):
            environment = {**environment_of_clients(self.cluster), "VBCAST_NODE": self.api.url, **variables}
            command = [*VBCAST, "kv", "lead", "job", *options, "--", "echo", "ran"]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S)
            self.assertEqual((done.returncode, done.stdout), (code, ""), done.stderr)
            self.assertIn(says, done.stderr)
