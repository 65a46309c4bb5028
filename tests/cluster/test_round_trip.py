"""After random operations of every kind, ``restore`` and ``force-quorum`` reproduce the complete state."""

import os
import sys
import time
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet.defer import gatherResults
from twisted.internet.utils import getProcessValue

from tests.cluster.embedded import EmbeddedClusterCase, EmbeddedNode, settle, stop, until
from tests.embedded_case import Register
from tests.kv.contents import lease_times
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import is_settled
from txvbcast.errors import SubmissionError
from txvbcast.wire import kv, users
from txvbcast.wire import kv_operations as ops
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import INT64_MAX, Mode

#: Rounds of operations before and after the point at which a test may wait for a snapshot.
ROUNDS = (60, 25)
#: An entry counts as 2 KiB, so the first rounds cause a snapshot and the others do not cause another one.
SNAPSHOT_EVERY = "200KiB"
REVISION_JUMP = 10**9


def _unsupported(_: Register) -> bytes:
    raise NotImplementedError


class Workload:
    """Seeded random operations.  Few names are used, so that operations conflict and some of them fail."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.request_ids: list[str] = []
        self.settled_ids: list[str] = []
        self._tokens = [self.random.randbytes(32) for _ in range(12)]

    async def run(self, nodes: list[EmbeddedNode], rounds: int) -> None:
        """Submit a few concurrent operations per round, each to a random node."""
        for _ in range(rounds):
            await gatherResults([self._submit(self.random.choice(nodes)) for _ in range(5)])
        await self._add_one_of_each(nodes[0])
        await until(lambda: is_settled([node.service.status() for node in nodes]))  # under any master

    async def _add_one_of_each(self, node: EmbeddedNode) -> None:
        """End the log with operations that succeed, however the concurrent ones were ordered."""
        name, lease = f"last{len(self.request_ids)}", 100 + len(self.request_ids)
        submit = node.service.driver.submit
        compact = ops.Compact(node.kv.store.revision - 10)
        for command in (ops.GrantLease(lease, 3600), ops.PutOp(name.encode(), b"leased", lease), compact):
            await submit("kv", ops.encode_command(command), Mode.BROADCAST, 30.0)
        self.settled_ids.append(f"settled-{name}")
        await node.service.settle(self.settled_ids[-1], timeout=30.0)
        token = users.AddToken(name, self.random.randbytes(32))
        for change in (users.AddRole(name), users.AddUser(name, b"password hash", (name,)), token):
            await submit(users.USERS_MANAGER, users.encode_command(change), Mode.BROADCAST, 30.0)

    def _submit(self, node: EmbeddedNode) -> Any:
        random = self.random
        rm, payload = random.choice(
            (
                ("kv", self._key_operation()),
                ("kv", ops.encode_command(self._transaction(node))),
                ("kv", ops.encode_command(self._lease_or_compaction(node))),
                (users.USERS_MANAGER, users.encode_command(self._user_command())),
                (users.USERS_MANAGER, users.encode_command(self._user_command())),
                ("register", random.randbytes(8)),
            )
        )
        number = len(self.request_ids) + 1
        request_id = random.choice((None, f"id-{number}", f"session#{number}", f"reused-{random.randrange(9)}"))
        if request_id is not None:
            self.request_ids.append(request_id)
        driver = node.service.driver
        submitted = driver.submit(
            rm, payload, random.choice(list(Mode)), 30.0, request_id, origin=driver.replica.master
        )
        return submitted.addErrback(lambda failure: failure.trap(SubmissionError))

    def _key(self) -> bytes:
        return self.random.choice((b"a/", b"b/", b"\xff")) + b"%d" % self.random.randrange(10)

    def _lease(self) -> int:
        return self.random.randint(1, 8)

    def _key_operation(self) -> bytes:
        key = f"a/{self.random.randrange(10)}"
        return kv.put_payload(key, self.random.randbytes(8)) if self.random.random() < 0.8 else kv.delete_payload(key)

    def _transaction(self, node: EmbeddedNode) -> ops.Command:
        random = self.random
        key, revision = self._key(), max(0, node.kv.store.revision - random.randrange(20))
        compare = ops.Compare(key, key + b"\0", ops.Target.MODIFIED, ops.Relation.LESS, revision)
        put = ops.PutOp(self._key(), random.randbytes(8), random.choice((0, self._lease())))
        delete = ops.DeleteRangeOp(key, key + b"\0")
        return random.choice((put, ops.TxnCommand((ops.Txn((compare,), 1, 1), put, delete))))

    def _lease_or_compaction(self, node: EmbeddedNode) -> ops.Command:
        status: Any = node.service.status()
        rare = (
            ops.RevokeLease(self._lease()),
            ops.ExpireLeases(status["epoch"], (self._lease(),)),
            ops.Compact(max(1, node.kv.store.revision - 20)),
        )
        grant = ops.GrantLease(self._lease(), self.random.randint(3600, 7200))
        return self.random.choice((grant, grant, self.random.choice(rare)))

    def _user_command(self) -> users.Command:
        random = self.random
        user, role, token = f"user{random.randrange(4)}", f"role{random.randrange(3)}", random.choice(self._tokens)
        permission = users.Permission(random.choice(list(users.Allowed)), self._key(), None)
        rare = (users.RemoveUser(user), users.RemoveRole(role), users.RemoveToken(token[:8].hex()))
        return random.choice(
            (
                users.AddUser(user, random.randbytes(16), ("read",)),
                users.ChangeUser(user, grant=(role,), password=random.choice((None, random.randbytes(16)))),
                users.AddToken(user, token, "note"),
                users.AddRole(role, (permission,)),
                users.ChangeRole(role, (permission,)),
                random.choice(rare),
            )
        )


class RoundTripCase(EmbeddedClusterCase):
    """A cluster that has run a workload.

    :ivar data: everything that must survive unchanged.
    :ivar history: the revision and the key history, which end at the revision jump.
    """

    async def run_workload(self, seed: int, with_snapshot: bool) -> list[EmbeddedNode]:
        """Start three nodes, run the workload under two masters, and record the resulting state."""
        if not with_snapshot:  # otherwise each node would take a first snapshot of this manager
            self.patch(Register, "snapshot", _unsupported)
        self.paths = self.configure("old", 3, SNAPSHOT_EVERY if with_snapshot else "64MiB")
        nodes = await self.start(*self.paths)
        await settle(nodes)
        self.workload = Workload(seed)
        await self.workload.run(nodes, ROUNDS[0])
        if with_snapshot:
            await until(lambda: nodes[1].has_snapshot)
        await nodes[0].service.driver.move_master(3)
        await self.workload.run(nodes, ROUNDS[1])
        self.data, self.history = self.data_of(nodes[1]), self.history_of(nodes[1])
        for kind, content in {**self.data, **self.history}.items():
            self.assertTrue(content, f"the workload of seed {seed} left no {kind}")
        self.assertEqual(nodes[1].has_snapshot, with_snapshot)
        return nodes

    def data_of(self, node: EmbeddedNode) -> dict[str, object]:
        """Copy the replicated state of a node, except for what :meth:`history_of` returns."""
        store, accounts = node.kv.store, node.service._components.users
        results = {name: node.service.driver.outcome(name) for name in self.workload.request_ids}
        return {
            "keys": dict(store.values),
            "leases": dict(lease_times(node.kv)),
            "leased keys": {lease: set(names) for lease, names in store.held.items() if names},
            "users": dict(accounts.users),
            "passwords": [user.password for _, user in sorted(accounts.users.items()) if user.password],
            "tokens": {
                token.digest: accounts.owner(token.digest) for u in accounts.users.values() for token in u.tokens
            },
            "roles": dict(accounts.roles),
            "request results": {name: result for name, result in results.items() if result is not None},
            "settlements": [
                str(node.service.driver.resource_managers.earlier_response(label_of_one("kv", name), b"", INT64_MAX))
                for name in self.workload.settled_ids
            ],
            "register": node.register.held,
        }

    def history_of(self, node: EmbeddedNode) -> dict[str, object]:
        """Copy the revision and the replicated key history of a node."""
        store = node.kv.store
        changes = [event for _, part in store.history.all_rows() for event in part.since(0)]
        return {"revision": store.revision, "compacted": store.compacted, "changes": changes}

    async def check_recovered(self, paths: list[Path], nodes: list[EmbeddedNode], least_revision: int) -> int:
        """Check the state of a recovered cluster, also after a restart, and return its revision."""
        await settle(nodes)
        await gatherResults([node.service.driver.read_barrier(30.0) for node in nodes])
        revision = nodes[0].kv.store.revision
        is_first = self.history["revision"] < REVISION_JUMP  # later recoveries only follow the clock
        for node in nodes:
            self.assertEqual(self.data_of(node), self.data)
            self.assertEqual(node.kv.store.revision, revision)
            self.assertGreaterEqual(revision, self.history["revision"] + (REVISION_JUMP if is_first else 1))
            self.assertGreaterEqual(revision, least_revision)
            self.assertLess(revision, 10**14)
            self.assertGreaterEqual(node.kv.store.compacted, least_revision)
        await stop(nodes)
        nodes[:] = await self.start(*paths)
        await settle(nodes)
        for node in nodes:
            await node.service.driver.read_barrier(30.0)
            self.assertEqual((self.data_of(node), node.kv.store.revision), (self.data, revision))
        return revision

    async def fencing_token(self, node: EmbeddedNode) -> int:
        """Acquire and release a lock with ``vbcast kv lock``, and return its fencing token."""
        path = self.folder / "token"
        command = ("sh", "-c", 'printf %s "$VBCAST_LOCK_TOKEN" >"$0"', str(path))
        words = ("-m", "txvbcast.cli.main", "--node", node.address, "kv", "lock", "job", "--", *command)
        self.assertEqual(await getProcessValue(sys.executable, words, os.environ), 0)
        token = int(path.read_text())
        path.unlink()
        return token


def jump_clock() -> int:
    """Return the time since 2026 in units of 10 microseconds."""
    return time.time_ns() // 10_000 - 1_767_225_600 * 100_000


@extended
class RestoreTests(RoundTripCase):
    async def back_up(self, nodes: list[EmbeddedNode], name: str = "backup") -> Path:
        path = self.folder / name
        await self.vbcast("--node", nodes[1].address, "backup", path)
        return path

    async def restore(self, backup: Path, name: str) -> tuple[list[EmbeddedNode], int]:
        """Restore to a cluster of two nodes and check its state before and after it bootstraps."""
        paths = self.configure(name, 2)
        await self.vbcast("restore", backup, self.folder / name)
        nodes = await self.start(paths[0])
        self.assertEqual(self.data_of(nodes[0]), self.data)
        self.assertEqual(self.history_of(nodes[0]), self.history)
        started = jump_clock()
        nodes += await self.start(paths[1])
        return nodes, await self.check_recovered(paths, nodes, started)

    async def check_round_trip(self, seed: int, with_snapshot: bool) -> None:
        old = await self.run_workload(seed, with_snapshot)
        backup = await self.back_up(old)
        await stop(old)
        new, _ = await self.restore(backup, "new")
        # The log of the restored cluster contains a revision jump, on which later operations depend.
        await self.workload.run(new, ROUNDS[1])
        self.data, self.history = self.data_of(new[1]), self.history_of(new[1])
        backup = await self.back_up(new, "second-backup")
        await stop(new)
        await self.restore(backup, "newest")

    @thorough
    async def test_state_is_equal_after_restore_without_a_snapshot(self) -> None:
        await self.check_round_trip(1, with_snapshot=False)

    async def test_state_is_equal_after_restore_with_a_snapshot(self) -> None:
        await self.check_round_trip(2, with_snapshot=True)

    async def test_fencing_tokens_rise_with_each_restore_of_the_same_backup(self) -> None:
        nodes = await self.run_workload(3, with_snapshot=False)
        backup = await self.back_up(nodes)
        for name in ("first", "second"):
            token = await self.fencing_token(nodes[0])
            await stop(nodes)
            nodes, revision = await self.restore(backup, name)
            self.assertGreater(revision, token)
        self.assertGreater(await self.fencing_token(nodes[0]), token)


@extended
class ForceQuorumTests(RoundTripCase):
    async def check_round_trip(self, seed: int, with_snapshot: bool) -> None:
        old = await self.run_workload(seed, with_snapshot)
        await stop(old)
        forced = jump_clock()
        await self.vbcast("members", "force-quorum", self.paths[1], "--yes")
        survivor = await self.start(self.paths[1])
        revision = await self.check_recovered([self.paths[1]], survivor, forced)
        self.assertGreater(await self.fencing_token(survivor[0]), revision)

    @thorough
    async def test_state_is_equal_after_force_quorum_without_a_snapshot(self) -> None:
        await self.check_round_trip(4, with_snapshot=False)

    async def test_state_is_equal_after_force_quorum_with_a_snapshot(self) -> None:
        await self.check_round_trip(5, with_snapshot=True)
