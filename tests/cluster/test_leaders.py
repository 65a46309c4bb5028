"""``lead`` with real nodes and programs. ``leader_gap.py`` measures its race with a pause."""

import asyncio
import signal
import subprocess
import sys

from click.testing import CliRunner

from tests.cluster.leader_gap import STANDBY, jobs, leaders
from tests.cluster.running import ClusterCase, endpoint, environment_of_clients
from tests.docs.pages import DOCS, EXAMPLES, blocks
from tests.patience import WAIT_S
from tests.tiers import extended
from tests.tools import tool
from txvbcast.cli.main import root
from txvbcast.client import Credentials, aio, blocking
from txvbcast.config.file import load
from txvbcast.errors import Forbidden

TWISTD = "-c", "from twisted.scripts.twistd import run; run()", "--nodaemon", "--pidfile=", "--python"


@extended
class LeaderTests(ClusterCase):
    has_other_clients = True
    timeout = 300

    def vbcast(self, line):
        address = self.cluster[STANDBY].api.url.removeprefix("https://")
        result = CliRunner().invoke(root, ["--node", address, *line.split()])
        self.assertEqual(result.exit_code, 0, result.output)
        return result.stdout.strip()

    def announce(self, node_id):
        self.vbcast(f"inactive begin --member node{node_id} --kind freeze --expect 2m")

    def freeze_leader(self, node_id, flavour):
        with leaders(self.cluster, node_id, flavour) as holder:
            _, token = jobs(self.cluster)[0]
            self.announce(node_id)
            self.wait_until("the standby leads", lambda: jobs(self.cluster)[-1][1] > token)
            self.cluster[node_id].freeze()
            holder.send_signal(signal.SIGSTOP)
            count = len(jobs(self.cluster))
            self.wait_until("the standby keeps working", lambda: len(jobs(self.cluster)) > count + 10)
            self.cluster[node_id].thaw()
            self.vbcast(f"inactive end --member node{node_id}")

    def test_standby_works_while_the_master_or_a_follower_is_frozen(self):
        self.start()
        self.freeze_leader(1, "twisted")
        self.freeze_leader(3, "asyncio")

    def test_limited_user_hands_over_to_other_tools_and_takes_the_lock_back(self):
        etcdctl, cluster = tool("etcdctl"), self.start()
        self.vbcast("role add app")
        self.vbcast("role allow app write --prefix job/")
        self.vbcast("user add eve --role app")
        ca, key = cluster.admin.with_name("ca.pem"), cluster.admin.with_name("admin-key.pem")
        eve = Credentials(ca=ca, token=self.vbcast("user token eve"))
        etcd = f"--endpoints=https://{load(cluster[STANDBY].config).listen.etcd}", "--dial-timeout=60s"
        tools = (
            [sys.executable, "-m", "txvbcast.cli.main", "--node", cluster[STANDBY].api.url, "kv"],
            [etcdctl, *etcd, f"--cacert={ca}", f"--cert={cluster.admin}", f"--key={key}"],
        )
        options = {"env": environment_of_clients(cluster), "check": True, "timeout": WAIT_S}

        async def program():
            tokens = asyncio.Queue()

            async def work(lock):
                tokens.put_nowait(lock.token)
                await lock.when_lost()

            async with await aio.connect(endpoint(cluster[STANDBY]), tls=eve) as client:
                with self.assertRaises(Forbidden):
                    await client.lead("other", work)
                leading = asyncio.create_task(client.lead("job", work, runs_on="node3"))
                first = await tokens.get()
                for words in tools:
                    await asyncio.to_thread(subprocess.run, [*words, "lock", "job", "true"], **options)
                    self.assertGreater(await tokens.get(), first)
                leading.cancel()
                await asyncio.wait([leading])

        self.announce(3)
        asyncio.run(asyncio.wait_for(program(), 2 * WAIT_S))
        self.vbcast("inactive end --member node3")

    def test_service_beside_an_embedded_node_is_succeeded_by_the_example(self):
        cluster = self.make()
        _, tac, _ = blocks((DOCS / "development/leaders.md").read_text(), "python")
        (cluster.directory / "leader.tac").write_text(tac.replace("cluster/", "").replace("work, r", "work, 3600, r"))
        plain = dict(cluster.nodes)
        self.run_with(lambda node: (*TWISTD, "leader.tac"))
        cluster.nodes.update({2: plain[2], 3: plain[3]})
        self.run_cluster()
        client = self.enterContext(blocking.connect(endpoint(cluster[2]), tls=cluster.credentials))
        client.put("jobs/report", "daily", timeout=WAIT_S)
        self.wait_until("the service leads", lambda: client.get("leader", timeout=WAIT_S))
        environment = {**environment_of_clients(cluster), "MEMBER": "node2", "VBCAST_NODE": cluster[2].api.url}
        command = [sys.executable, *TWISTD, "scheduler.tac", "--logfile", cluster.directory / "scheduler.log"]
        example = self.enterContext(subprocess.Popen(command, cwd=EXAMPLES / "scheduler", env=environment))
        self.addCleanup(example.kill)
        cluster[1].stop()
        cluster.nodes[1] = plain[1]
        self.restart(1)
        self.wait_home()
        self.wait_until("the example runs the job", lambda: client.get("runs/report", timeout=WAIT_S))
        example.terminate()
        self.assertEqual(example.wait(WAIT_S), -signal.SIGTERM)  # twistd raises it again after a clean shutdown
        self.assertEqual(client.items("scheduler/", timeout=WAIT_S), [])
