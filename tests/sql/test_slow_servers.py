"""Three embedded nodes whose database servers are slow, or have a disk that hangs."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from twisted.internet.defer import Deferred, gatherResults
from twisted.trial.unittest import SkipTest

from tests.polling import until
from tests.sql.servers import temporary_server
from tests.sql.support import Seats, for_dialects
from tests.sql.test_cluster import TIMEOUT_S, ClusterCase
from tests.tiers import THOROUGH, sensitive, thorough
from txvbcast.errors import Aborted, SubmissionError
from txvbcast.sql import supervisor
from txvbcast.wire.kv import put_payload

#: The real limit for a vote, or a short one.
LIMIT_TICKS = supervisor.SLOW_TICKS if THOROUGH else 8
#: Each insert waits for as long as the database's table ``slow`` has a row.
SLOW_SCHEMA = (
    "CREATE TABLE slow (n INT)",
    (
        "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN WHILE EXISTS (SELECT FROM slow) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NEW; END$$"
    ),
    "CREATE TRIGGER wait BEFORE INSERT ON seats FOR EACH ROW EXECUTE FUNCTION wait()",
)
SLOW_DOWN, SPEED_UP = "INSERT INTO slow VALUES (1)", "DELETE FROM slow"
INSERTING = "SELECT pid FROM pg_stat_activity WHERE datname = current_catalog AND query LIKE 'INSERT INTO seats%'"


@for_dialects(globals(), "postgresql")
@sensitive
class SlowServer(ClusterCase):
    async def form_slow(self, *slow_ids):
        await self.form([self.seats(*SLOW_SCHEMA) for _ in range(3)], Seats)
        await self.send(1, b"a0 ann")
        await self.assert_converges(1)
        for node_id in slow_ids:
            self.databases[node_id - 1].query(SLOW_DOWN)
            self.addCleanup(self.databases[node_id - 1].query, SPEED_UP)

    def outages(self):
        return [bool(node.status()["databases"][0]["outage"]) for node in self.nodes]

    async def test_all_servers_slow_aborts_their_transactions_but_makes_no_node_absent(self):
        await self.form_slow(1, 2, 3)
        sending = [self.send(k, b"b%d bob" % k) for k in (1, 2, 3)]
        aborts = gatherResults([Deferred.fromCoroutine(self.assert_fails(s, "split", error=Aborted)) for s in sending])
        await until(lambda: all(each.query(INSERTING) for each in self.databases))
        for node in self.nodes:
            await node.submit("kv", put_payload("key", "value"), "broadcast", timeout=TIMEOUT_S)
        self.assertNoResult(aborts)
        self.patch(supervisor, "SLOW_TICKS", LIMIT_TICKS)
        await until(lambda: any(self.outages()) or aborts.called)
        await until(lambda: any(self.outages()) or not any(each.query(INSERTING) for each in self.databases))
        self.assertEqual(self.outages(), [False] * 3)
        await aborts
        for database in self.databases:
            database.query(SPEED_UP)
        await self.send(2, b"c1 cy")
        await self.assert_converges(2)

    async def test_one_slow_server_becomes_absent_although_its_votes_outlast_all_timeouts(self):
        await self.form_slow(3)
        self.patch(supervisor, "SLOW_TICKS", LIMIT_TICKS)
        for number in range(100):
            with contextlib.suppress(SubmissionError):
                await self.nodes[0].submit("seats", b"b%d bob" % number, timeout=1)
            if any(self.outages()):
                break
        self.assertEqual((await self.send(2, b"c1 cy")).result, b"ok:sold c1")
        self.assertEqual(self.outages(), [False, False, True])
        self.databases[2].query(SPEED_UP)
        await self.assert_converges(self.databases[1].query("SELECT count(*) FROM seats")[0][0])

    async def assert_others_commit_for_node_3(self):
        """Assert that node 3 becomes absent, and has not vetoed its own client's transaction."""
        await until(lambda: self.databases[0].query("SELECT 1 FROM seats WHERE seat = 'b1'"))
        self.assertEqual((await self.send(1, b"c1 cy")).result, b"ok:sold c1")
        self.assertEqual(self.outages(), [False, False, True])

    async def test_statement_that_hangs_as_on_a_disk_makes_its_node_absent_and_vetoes_nothing(self):
        """Like a process that waits for its disk, a stopped one ignores a cancellation, while its server responds."""
        await self.form_slow(3)
        sending = self.send(3, b"b1 bob")
        await until(lambda: self.databases[2].query(f"{INSERTING} AND wait_event = 'PgSleep'"))
        ((pid,),) = self.databases[2].query(INSERTING)
        self.addCleanup(self.server.thaw)
        os.kill(pid, signal.SIGSTOP)
        self.patch(supervisor, "SLOW_TICKS", LIMIT_TICKS)
        await self.assert_others_commit_for_node_3()
        self.databases[2].query(SPEED_UP)
        self.server.thaw()
        self.assertEqual((await sending).result, b"ok:sold b1")
        await self.assert_converges(3)

    @thorough
    async def test_disk_that_hangs_makes_its_node_absent_and_vetoes_nothing(self):
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        disk, healthy = stack.enter_context(loop_disk()), [self.seats(), self.seats()]
        self.server = stack.enter_context(temporary_server(self.dialect))
        self.server.admin(f"CREATE TABLESPACE disk LOCATION '{disk}'")
        await self.form([*healthy, self.seats("ALTER TABLE seats SET TABLESPACE disk")])
        await until(lambda: self.nodes[2].status()["state_on_disk"]["made"])
        self.patch(supervisor, "SLOW_TICKS", LIMIT_TICKS)
        # The child thaws the disk when its input ends, and so even if this process is killed.
        script = 'fsfreeze --freeze "$0" && echo frozen && timeout 100 cat; fsfreeze --unfreeze "$0"'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["sh", "-c", script, disk], start_new_session=True, **pipes) as freezer:
            self.assertEqual(freezer.stdout.readline(), b"frozen\n")
            sending = self.send(3, b"b1 bob")  # the first row extends the table's file
            await self.assert_others_commit_for_node_3()
        self.assertEqual((await sending).result, b"ok:sold b1")
        await self.assert_converges(2)


@contextlib.contextmanager
def loop_disk():
    """Provide a server with a new file system that can be frozen."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, tempfile.NamedTemporaryFile() as image:
        subprocess.run(["mkfs.ext4", "-q", image.name, "16M"], check=True, capture_output=True)
        if subprocess.run(["mount", "-o", "loop", image.name, directory], capture_output=True, check=False).returncode:
            raise SkipTest("a loop device cannot be mounted here")
        try:
            shutil.chown(directory, "nobody")
            yield Path(directory)
        finally:
            subprocess.run(["umount", "-l", directory], check=True)


@for_dialects(globals(), "postgresql")
@thorough
class SlowMaster(ClusterCase):
    async def test_slow_server_of_the_master_fails_no_forwarded_transaction(self):
        await self.form([self.seats(*SLOW_SCHEMA) for _ in range(3)], type("Grouped", (Seats,), {"group_commit": True}))
        master = self.nodes[0].driver.view.master
        others, slow = sorted({1, 2, 3} - {master}), self.databases[master - 1]
        for node_id in others:
            self.nodes[node_id - 1].driver.replica.coordinator.rivals.contended["seats"] = 100
        slow.query(SLOW_DOWN)
        self.addCleanup(slow.query, SPEED_UP)
        self.patch(supervisor, "SLOW_TICKS", LIMIT_TICKS)
        await gatherResults([self.send(others[k % 2], b"b%d bob" % k) for k in range(8)])
        slow.query(SPEED_UP)
        await self.assert_converges(8)
