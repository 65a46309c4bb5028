"""Tests of counting failed commits, from the manager to the doctor."""

from tests.sql.support import SOLD, Seats, SqlCase, for_dialects
from txvbcast.cli.diagnostics.data_checks import of_incidents
from txvbcast.node.databases.database_calls import DatabaseCalls
from txvbcast.node.manager_kinds import AdaptedManager


def warnings_of(manager):
    status = DatabaseCalls(AdaptedManager(manager), lambda: None).to_json()
    return [(each.state, each.detail) for each in of_incidents([status])]


@for_dialects(globals(), "sqlite")
class FailedCommit(SqlCase):
    async def fail_commit(self, keys):
        manager = await self.start(self.seats(SOLD), type("Keyed", (Seats,), {"keys": staticmethod(keys)}))
        self.assertEqual(await manager.commit(self.tx(b"a1 ann")), b"failed:a1 belongs to old")
        return warnings_of(manager)

    async def test_doctor_warns_of_a_transaction_with_keys_although_this_node_did_not_vote(self):
        ((state, detail),) = await self.fail_commit(lambda _: [0])
        self.assertEqual(state, "warning")
        self.assertIn("failed in their commit: 1 since", detail)

    async def test_transaction_without_keys_is_not_counted(self):
        self.assertEqual(await self.fail_commit(lambda _: iter(())), [])

    async def test_error_in_keys_is_counted_and_does_not_fail_the_commit(self):
        self.assertEqual(len(await self.fail_commit(lambda _: 1 / 0)), 1)

    async def test_replay_veto_and_success_are_not_counted(self):
        manager = await self.start(database := self.seats(SOLD))
        await manager.commit(tx := self.tx(b"a1 ann"))
        await manager.stop()
        manager = await self.start(database)
        self.assertEqual(await manager.commit(tx), b"failed:a1 belongs to old")
        self.assert_refused(await manager.prepare(self.tx(b"a1 bob")), "belongs to old", retry=False, veto=True)
        await self.submit(manager, b"a2 bob")
        self.assertEqual(warnings_of(manager), [])

    async def test_applications_attribute_with_a_likely_name_is_left_alone(self):
        manager = await self.start(self.seats(SOLD))
        manager.incidents = manager.database_incidents = None
        await manager.commit(self.tx(b"a1 ann"))
        self.assertEqual(len(warnings_of(manager)), 1)
