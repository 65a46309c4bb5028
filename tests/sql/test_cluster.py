"""Three embedded nodes, of which one has a faulty database or all have a faulty payload."""

from pathlib import Path
from uuid import uuid4

import attrs
from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.internet.threads import deferToThread
from zope.interface import implementer

from tests.cluster.running import set_long_heartbeat_timeout
from tests.polling import until
from tests.sql.servers import run
from tests.sql.support import SOLD, Seats, SqlCase, Statements, for_dialects, rows_of, statements
from tests.tiers import extended
from txvbcast import Service
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.diagnostics.cluster_checks import of_settings
from txvbcast.cli.diagnostics.doctor import of_status
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port, is_settled
from txvbcast.errors import Aborted, NoQuorum, Vetoed
from txvbcast.sql import IQueryableSqlManager, Veto
from txvbcast.store.replaced_rows import ReplacedRowsFolder

PRICE = "ALTER TABLE seats ADD COLUMN price INT"
#: A transaction that a fault blocks would fail only after this long, and a passing one needs about a second.
TIMEOUT_S = 30


@implementer(IQueryableSqlManager)
class Owners(Seats):
    def query(self, cursor, payload):
        if not (row := cursor.execute("SELECT owner FROM seats WHERE seat = %s", (payload.decode(),)).fetchone()):
            raise Veto("the seat is free")
        return row[0].encode()


class GroupedOwners(Owners):
    group_commit = True


class ClusterCase(SqlCase):
    timeout = 120

    async def form(self, databases, kind=Seats):
        base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        paths = write_cluster(Path(self.mktemp()), 3, ["127.0.0.1"], base_port, "sql", insecure=True)
        set_long_heartbeat_timeout(paths)
        self.databases, self.paths, self.halts = databases, paths, []
        self.nodes = [
            Service(load(path), [kind("seats", database.url)], on_halt=self.halts.append)
            for path, database in zip(paths, databases, strict=True)
        ]
        self.addCleanup(lambda: gatherResults([node.stopService() for node in self.nodes]))
        for node in self.nodes:
            node.startService()
        await gatherResults([node.listening for node in self.nodes])
        await until(self.is_settled)

    def is_settled(self):
        return is_settled([node.status() for node in self.nodes])

    def send(self, node_id, payload):
        return self.nodes[node_id - 1].submit("seats", payload, timeout=TIMEOUT_S)

    async def assert_converges(self, count):
        await until(lambda: all(len(rows_of(each)) == count for each in self.databases) and self.is_settled())
        self.assertEqual(
            ([rows_of(each) for each in self.databases], self.halts), ([rows_of(self.databases[0])] * 3, [])
        )


@for_dialects(globals(), "sqlite", "postgresql")
@extended
class Cluster(ClusterCase):
    async def test_one_of_several_rivals_gets_the_seat(self):
        await self.form([self.seats(SOLD) for _ in range(3)])
        rivals = [self.send(1 + number % 3, b"a2 rival%d" % number) for number in range(9)]
        outcomes = await DeferredList(rivals, consumeErrors=True)
        self.assertEqual([each.result for is_committed, each in outcomes if is_committed], [b"ok:sold a2"])
        await self.assert_converges(2)

    async def test_column_that_one_node_never_had_vetoes_nothing(self):
        await self.form([self.seats(PRICE), self.seats(PRICE), self.seats()], Statements)
        committed = await self.send(1, statements("INSERT INTO seats (seat, owner, price) VALUES ('a1', 'ann', 3)"))
        self.assertEqual(committed.result, b"ok:")
        # The statement can wait for the node's first dump, which needs the reactor.
        await deferToThread(self.databases[2].query, PRICE)
        await self.assert_converges(1)

    async def test_doctor_and_corruption_check_report_founders_with_different_rows(self):
        await self.form([self.seats(SOLD), self.seats(SOLD), self.seats()])
        await until(lambda: self.nodes[0].status()["settings"]["differences"])
        await until(lambda: len(self.nodes[0].status()["settings"]["differences"][0]["values"]) == 3)
        (finding,) = of_settings(self.nodes[0].status())
        self.assertEqual((finding.state, finding.about), ("warning", "database of seats"))
        self.assertRegex(finding.detail, "different rows.* on nodes 1, 2; empty on node 3$")
        await self.assert_fails(self.send(1, b"a2 ann"), "began with other rows", error=Aborted)
        report = await self.nodes[0].driver.check_corruption(TIMEOUT_S)
        self.assertEqual((report["result"], report["not_compared"]), ("outvoted", []))

    async def test_periodic_check_stops_the_node_with_a_stray_row_and_keeps_its_rows(self):
        await self.form([self.seats() for _ in range(3)])
        await self.send(1, b"a2 ann")
        await deferToThread(self.databases[2].query, SOLD)
        for node in self.nodes:
            node.driver.reconfigure(attrs.evolve(node.driver.config, check_interval_s=0.1))
        reason = "seats differs from the others on node 3"
        await until(lambda: self.halts and all(reason in str(each.status()) for each in self.nodes[:2]))
        await self.nodes[2].stopService()
        self.assertEqual(((await self.send(1, b"a3 bob")).result, len(self.halts)), (b"ok:sold a3", 1))
        self.assertEqual([row[0] for row in sorted(rows_of(self.databases[2]))], ["a1", "a2"])

    async def test_lock_on_the_coordinators_database_vetoes_nothing(self):
        await self.form([self.seats() for _ in range(3)])
        other = self.connect(self.databases[2])
        run(other, "BEGIN", "INSERT INTO seats VALUES ('a1', 'other')")
        sending = self.send(3, b"a1 ann")
        await until(lambda: sending.called or rows_of(self.databases[0]))
        self.assertEqual((await self.send(2, b"a2 bob")).result, b"ok:sold a2")
        run(other, "ROLLBACK")
        self.assertEqual((await sending).result, b"ok:sold a1")
        await self.assert_converges(2)

    async def test_payload_with_an_sql_error_is_aborted_and_makes_no_node_absent(self):
        await self.form([self.seats() for _ in range(3)], Statements)
        for number in range(12):
            sending = self.send(1 + number % 3, statements("SELECT price FROM seats"))
            await self.assert_fails(sending, "SQL error on node", "price", error=Aborted)
            self.assertEqual([node.status()["databases"][0]["outage"] for node in self.nodes], [None] * 3)
        await self.send(1, statements(SOLD))
        await self.assert_converges(1)


class Codes(Seats):
    """Gives the owner ``random`` a random name."""

    def apply(self, cursor, payload):
        return super().apply(cursor, payload.replace(b"random", uuid4().hex[:10].encode()))


class GroupedCodes(Codes):
    group_commit = True


@for_dialects(globals(), "sqlite", "postgresql")
@extended
class DifferingVotes(ClusterCase):
    async def check_only_random_values_are_refused(self, kind):
        await self.form([self.seats() for _ in range(3)], kind)
        for node_id in 1, 2, 3:
            sendings = [self.send(node_id, b"r%d random" % number) for number in range(4)]
            for sending in sendings:
                await self.assert_fails(sending, "seats would write different values on nodes", error=Aborted)
        await gatherResults([self.send(1 + number % 3, b"r%d ann" % number) for number in range(12)])
        await self.assert_converges(12)

    async def test_random_value_is_refused(self):
        await self.check_only_random_values_are_refused(Codes)

    async def test_random_value_is_refused_with_group_commit(self):
        await self.check_only_random_values_are_refused(GroupedCodes)


@for_dialects(globals())
@extended
class Queries(ClusterCase):
    def ask(self, node_id, seat, consistency="linearizable"):
        return self.nodes[node_id - 1].query("seats", seat, consistency, TIMEOUT_S)

    async def check_reads_follow_writes(self, kind):
        async def book(writer):
            for number in range(8):
                seat = b"s%d-%d" % (writer, number)
                await self.assert_fails(self.ask(1 + number % 3, seat), "the seat is free", error=Vetoed)
                await self.send(1 + writer % 3, seat + b" ann")
                self.assertEqual(await gatherResults([self.ask(node, seat) for node in (1, 2, 3)]), [b"ann"] * 3)

        await self.form([self.seats() for _ in range(3)], kind)
        await gatherResults([Deferred.fromCoroutine(book(writer)) for writer in range(6)])
        await self.assert_fails(self.ask(1, b"\xff"), "raised UnicodeDecodeError", error=Aborted)
        await self.nodes[2].stopService()
        await self.assert_fails(self.ask(3, b"s0-0", "local"), error=NoQuorum)
        await self.send(1, b"a1 bob")
        self.nodes[2] = Service(load(self.paths[2]), [kind("seats", self.databases[2].url)], on_halt=self.halts.append)
        self.nodes[2].startService()
        await self.assert_fails(self.ask(3, b"a1", "local"), error=NoQuorum)
        await self.nodes[2].listening
        await until(lambda: not self.nodes[2].driver.is_starting)
        self.assertEqual(await self.ask(3, b"a1"), b"bob")

    async def test_every_node_reads_each_acknowledged_write(self):
        await self.check_reads_follow_writes(Owners)

    async def test_every_node_reads_each_acknowledged_write_with_group_commit(self):
        await self.check_reads_follow_writes(GroupedOwners)


@for_dialects(globals(), "sqlite")
@extended
class RefusedQueries(ClusterCase):
    async def test_database_in_doubt_is_not_read(self):
        await self.form([self.seats(SOLD), self.seats(SOLD), self.seats()], Owners)
        await until(lambda: self.nodes[2].status()["databases"][0]["refusal"])
        for consistency in ("linearizable", "local"):
            await self.assert_fails(self.nodes[2].query("seats", b"a1", consistency), "other rows", error=NoQuorum)

    async def test_errors_name_their_remedies(self):
        await self.form([self.seats() for _ in range(3)])
        query = self.nodes[0].query
        await self.assert_fails(query("seats", b""), "declare txvbcast.sql.IQueryableSqlManager", error=ValueError)
        await self.assert_fails(query("kv", b""), "get for a key-value store", error=ValueError)
        self.assertRaises(TypeError, query, "seats", "text")
        self.assertRaises(ValueError, query, "seats", b"", "serializable")


@for_dialects(globals(), "sqlite")
@extended
class Rebuild(ClusterCase):
    async def test_rebuilt_node_gets_the_others_rows_instead_of_its_own_dump(self):
        await self.form([self.seats(SOLD), self.seats(SOLD), self.seats("INSERT INTO seats VALUES ('z1', 'stray')")])
        report = await self.nodes[0].driver.check_corruption(TIMEOUT_S)
        self.assertEqual([each["result"] for each in report["nodes"]], ["ok", "ok", "outvoted"])
        await until(lambda: self.halts)
        self.assertIn("keep them", str(self.halts.pop()))
        await self.nodes[2].stopService()
        await self.send(1, b"a2 ann")
        config, database = load(self.paths[2]), self.databases[2]
        Path(config.data_dir).rename(self.mktemp())
        database.query("DELETE FROM seats", "DELETE FROM txvbcast_position")
        self.nodes[2] = Service(config, [Seats("seats", database.url)], on_halt=self.halts.append)
        self.nodes[2].startService()
        await self.nodes[2].listening
        await self.assert_converges(2)
        report = await self.nodes[0].driver.check_corruption(TIMEOUT_S)
        self.assertEqual((report["result"], report["not_compared"]), ("ok", []))

    async def test_new_disk_saves_a_stray_row_once_it_has_space_and_gets_the_row_ids(self):
        await self.form([self.seats() for _ in range(3)], Statements)
        await self.send(1, statements("INSERT INTO seats (rowid, seat, owner) VALUES (7, 'a1', 'ann')"))
        await self.assert_converges(1)
        await self.nodes[2].stopService()
        await self.send(1, statements("INSERT INTO seats VALUES ('a2', 'bob')"))
        config, database = load(self.paths[2]), self.databases[2]
        Path(config.data_dir).rename(self.mktemp())
        database.query("INSERT INTO seats VALUES ('z1', 'stray')")
        shortage = self.patch(ReplacedRowsFolder, "make_room", lambda *_: False)
        node = self.nodes[2] = Service(config, [Statements("seats", database.url)], on_halt=self.halts.append)
        node.startService()
        await node.listening
        await until(lambda: "short of space" in (node.status()["databases"][0]["outage"] or ""))
        await self.send(1, statements("INSERT INTO seats VALUES ('a3', 'cy')"))
        await until(node.driver.resource_managers.databases.calls["seats"].is_dispensable)
        shortage.restore()
        await self.assert_converges(3)
        self.assertEqual(database.query("SELECT rowid FROM seats ORDER BY seat"), [(7,), (8,), (9,)])
        await until(lambda: node.status()["disk"]["replaced_rows"])
        (note,) = (each for each in of_status("", complete(node.status())) if each.about == "replaced rows")
        (path,) = Path(config.data_dir).glob("replaced-rows/*.sqlite")
        self.assertEqual((note.state, str(path) in note.detail, b"stray" in path.read_bytes()), ("ok", True, True))
        await self.nodes[1].stopService()
        await until(lambda: not node.driver.resource_managers.databases.calls["seats"].is_dispensable())


class GroupedStatements(Statements):
    group_commit = True


@for_dialects(globals(), "postgresql")
@extended
class GroupCommit(ClusterCase):
    async def test_masters_missing_column_fails_no_other_nodes_clients(self):
        await self.form([self.seats(PRICE) for _ in range(3)], GroupedStatements)
        master = self.nodes[0].driver.view.master
        others, note = sorted({1, 2, 3} - {master}), "ALTER TABLE seats ADD COLUMN note INT"
        for node_id in others:
            await deferToThread(self.databases[node_id - 1].query, note)
        await self.send(master, statements(SOLD))
        await gatherResults([self.send(others[k % 2], statements("UPDATE seats SET price = 1")) for k in range(8)])
        noted = [statements(f"INSERT INTO seats (seat, owner, note) VALUES ('b{k}', 'bob', 1)") for k in range(8)]
        await gatherResults([self.send(others[k % 2], payload) for k, payload in enumerate(noted)])
        await deferToThread(self.databases[master - 1].query, note)
        await self.assert_converges(9)
