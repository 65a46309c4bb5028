"""The manual's repair of differing SQLite databases, with the real commands, stores and sockets."""

import contextlib
import shutil
from pathlib import Path

import apsw
import attrs
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.cluster.account_hosts import SETTINGS, AccountHost, AccountsCase
from tests.patience import WAIT_S
from tests.sql.support import SEATS, Seats
from tests.tiers import extended, thorough
from txvbcast import Service
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import Aborted
from txvbcast.node.databases.doubt_record import read_doubts
from txvbcast.store.corrupt_files import was_repaired
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.sqlite import read_comparisons
from txvbcast.wire.kv import put_payload


@attrs.define(eq=False)
class SeatsHost(AccountHost):
    """A host with an SQL manager, unless its node is a witness."""

    @property
    def database(self) -> Path:
        return self.home / "seats.db"

    def query(self, sql: str) -> list[tuple[object, ...]]:
        with contextlib.closing(apsw.Connection(str(self.database))) as connection:
            connection.set_busy_timeout(int(1000 * WAIT_S))
            return connection.execute(sql).fetchall()

    def start(self) -> None:
        if not self.database.exists():
            self.query(SEATS)
        managers = [] if self.config.protocol.witness else [Seats("seats", f"sqlite://{self.database}")]
        service = Service(self.config, managers, on_halt=self.errors.append)
        service.startService()
        self.service = service

    async def serve(self, admin: Path) -> None:
        """Start no external manager."""

    def balances(self):
        return self.query("SELECT * FROM seats ORDER BY seat")


@extended
class RepairTests(AccountsCase):
    """Host ``one`` has the database to keep."""

    async def setUp(self) -> None:
        self.folder, self.expected = Path(self.mktemp()).absolute(), [("a1", "ann")]
        self.base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        self.hosts = [SeatsHost(f"127.0.0.{k}", self.folder / f"host{k}") for k in (1, 2, 3)]
        self.one, self.two, self.three = self.hosts
        self.addCleanup(lambda: Deferred.fromCoroutine(self.stop(*self.hosts)))
        await self.vbcast("create", *self._place(self.one))
        self.signer, self.admin = self.one, self.one.home / "certs/admin.pem"
        self.one.configure(f"{SETTINGS}queue: {{max_bytes: 1}}\n")
        await self.start(self.one)
        await self.one.service.submit("seats", b"a1 ann", timeout=WAIT_S)
        await self.add(self.two)

    async def add(self, host: SeatsHost, *options: str) -> None:
        token = await self.vbcast("members", "invite", *options)
        await self.vbcast("join", token.strip(), *self._place(host))
        await self.start(host)

    async def remove(self, host: SeatsHost) -> None:
        await self.vbcast("members", "remove", host.config.node_id)
        await host.stop()
        host.errors.clear()
        await self.vbcast("reset", "--yes", "--home", host.home)
        host.empty("seats")

    async def rebuild(self, host: SeatsHost) -> None:
        await host.stop()
        shutil.move(host.config.data_dir, self.mktemp())
        host.empty("seats")
        await self.start(host)

    async def damage(self, *hosts: SeatsHost) -> str:
        """Give each host other rows, and return the result of a check."""
        for host in hosts:
            await self.until(lambda host=host: host.balances() == self.expected)
            await deferToThread(host.query, f"UPDATE seats SET owner = '{host.address}'")
        return (await self.one.service.driver.check_corruption(WAIT_S))["result"]

    async def assert_refuses(self) -> None:
        with self.assertRaisesRegex(Aborted, "no majority shows which is right"):
            await self.one.service.submit("seats", b"a2 bob", timeout=WAIT_S)
        await self.put()

    async def put(self) -> None:
        await self.one.service.submit("kv", put_payload("key", bytes(5000)), timeout=WAIT_S)

    async def assert_repaired(self, *hosts: SeatsHost) -> None:
        self.assertRegex(await self.vbcast("check-corruption"), r"check at seq \d+: ok\n")
        self.assertNotIn("not compared", self.stderr)
        await hosts[-1].service.submit("seats", b"a2 bob", timeout=WAIT_S)
        await self.until(lambda: all(host.balances() == [*self.expected, ("a2", "bob")] for host in hosts))
        self.assertEqual([host.errors for host in hosts], [[]] * len(hosts))

    async def test_outvoted_node_stays_quarantined_until_it_is_rebuilt(self) -> None:
        await self.add(self.three)
        self.assertEqual(await self.damage(self.three), "outvoted")
        await self.until(lambda: self.three.errors)
        await self.three.stop()
        self.three.errors.clear()
        self.three.start()
        await self.until(lambda: self.three.errors)
        self.assertRegex(str(self.three.errors.pop()), "is quarantined: .* keep them")
        self.assertEqual(self.three.balances(), [("a1", self.three.address)])
        await self.rebuild(self.three)
        await self.assert_repaired(*self.hosts)

    async def test_pair_remembers_its_tie_and_replaces_a_member(self) -> None:
        self.assertEqual(await self.damage(self.two), "undecided")
        await self.stop(self.one, self.two)
        self.one.start()
        await self.one.service.listening
        self.assertIn("no majority", self.one.service.status()["databases"][0]["refusal"])
        await self.start(self.two)
        await self.assert_refuses()
        await self.remove(self.two)
        await self.add(self.two)
        await self.assert_repaired(self.one, self.two)

    @thorough
    async def test_pair_with_a_witness_rebuilds_a_member(self) -> None:
        await self.add(self.three, "--witness")
        self.assertEqual(await self.damage(self.two), "undecided")
        await self.assert_refuses()
        await self.rebuild(self.two)
        await self.assert_repaired(self.one, self.two)

    async def test_automatic_repair_does_not_decide_a_tie(self) -> None:
        await self.add(self.three, "--witness")
        self.assertEqual(await self.damage(self.one), "undecided")
        data_dir = self.two.config.data_dir
        await self.until(lambda: read_doubts(lambda: read_comparisons(data_dir)).undecided)
        await self.two.stop()
        (data_dir / DATABASE_NAME).unlink()
        self.two.start()
        await self.until(lambda: self.two.errors or was_repaired(data_dir))
        self.assertFalse(was_repaired(data_dir))
        self.assertRegex(self.two.errors.pop().__notes__[0], "not possible: the database of .* seats .* save a copy")
        await self.assert_refuses()
        await self.rebuild(self.two)
        self.expected = [("a1", self.one.address)]
        await self.assert_repaired(self.one, self.two)

    @thorough
    async def test_three_contents_replace_two_members(self) -> None:
        await self.add(self.three)
        self.assertEqual(await self.damage(self.two, self.three), "undecided")
        await self.remove(self.three)
        await self.assert_refuses()
        await self.remove(self.two)
        for host in self.two, self.three:
            await self.add(host)
        await self.assert_repaired(*self.hosts)

    @thorough
    async def test_third_member_that_needs_a_snapshot_waits_and_is_replaced_first(self) -> None:
        await self.add(self.three)
        behind = self.three.service.driver.applied + 10
        await self.three.stop()
        while min(host.service.driver.view.log_begin for host in self.running) < behind:
            await self.put()
        self.assertEqual(await self.damage(self.two), "undecided")
        self.three.start()
        await self.until(lambda: "no majority" in (self.three.service.status()["state_on_disk"]["refused"] or ""))
        await self.assert_refuses()
        for host in self.three, self.two:
            await self.remove(host)
        for host in self.two, self.three:
            await self.add(host)
        await self.assert_repaired(*self.hosts)
