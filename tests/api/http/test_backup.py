"""Tests of backups over HTTP: back-pressure, failures and the concurrency limit."""

import json
from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import repeat
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionDone

from tests.api.http.http_case import HttpCase
from tests.patience import WAIT_S
from tests.polling import until
from txvbcast.api.http import backup
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.security.access import NOBODY, AuthContext, Trust
from txvbcast.security.users import Token, User
from txvbcast.wire.backup_caveats import BackupCaveats
from txvbcast.wire.kv import put_payload

GET = b"GET /v1/backup HTTP/1.1\r\nHost: a\r\n\r\n"
#: Larger than the buffers of both sockets together.
LARGE = b"." * (1 << 20)


class FakeBackup:
    """A backup that returns the given chunks immediately, and fails with any that is an exception."""

    def __init__(self, chunks: Iterable[bytes | Exception]) -> None:
        self._chunks: Iterator[bytes | Exception] = iter(chunks)
        self.given = 0
        self.closed = 0

    def read(self) -> Deferred[bytes]:
        self.given += 1
        chunk = next(self._chunks, b"")
        return fail(chunk) if isinstance(chunk, Exception) else succeed(chunk)

    def close(self) -> None:
        self.closed += 1


class FakeWait:
    """A wait for a dump that is over once ``readiness`` is exhausted."""

    def __init__(self) -> None:
        self.readiness: Iterator[bool] = iter(())
        self.is_comparing = False
        self.weaknesses = BackupCaveats()
        self.dumped_bytes, self.has_fallback, self.stall_s, self.risk = 0, True, 0.0, ""

    def is_over(self) -> bool:
        self.dumped_bytes += 1
        return next(self.readiness, True)

    def stalled_s(self) -> float:
        return self.stall_s

    def warning(self) -> str:
        return self.risk

    def caveats(self) -> BackupCaveats:
        return self.weaknesses


class BackupTests(HttpCase):
    """``GET /v1/backup``.  The test case is also the node's backup provider."""

    limits = HttpLimits(backups_max=1, backup_stall_s=0.1, backup_snapshot_s=0.2)

    def setUp(self) -> None:
        self.backups = self
        super().setUp()
        self.node.submit("kv", put_payload("key", b"value"))
        self.chunks: Iterable[bytes | Exception] = [b"one", b"two"]
        self.begun: list[FakeBackup] = []
        self.wait = FakeWait()
        self.patch(backup, "REPORT_INTERVAL_S", 0.0)

    def check(self) -> None:
        pass

    def is_healthy(self) -> None:
        return None

    def wait_for_dump(self, is_forced: bool) -> FakeWait:
        self.is_forced = is_forced
        return self.wait

    def begin(self, without_quorum: bool, caveats: BackupCaveats) -> FakeBackup:
        self.without_quorum = without_quorum
        self.begun.append(FakeBackup(self.chunks))
        return self.begun[-1]

    def make(self) -> HttpApi:
        kv = self.node.service(self.clock)
        return HttpApi(self.node, 1, self.clock, kv, limits=self.limits, backups=self.backups, access=self.node.users)

    async def test_backup_with_reports_waits_beyond_the_limit_while_the_dump_advances(self) -> None:
        self.wait.readiness = iter([False] * 8)
        *lines, rest = (await self.ask("GET", "/v1/backup?progress=true"))[1].split(b"\n")
        expected = [*({"dumped_bytes": size} for size in range(1, 9)), {"dumped_bytes": 9, "ready": True}]
        self.assertEqual((list(map(json.loads, lines)), rest), (expected, b"onetwo"))

    async def test_comparison_is_reported_and_does_not_count_towards_the_limit(self) -> None:
        self.wait.readiness, self.wait.is_comparing, self.wait.has_fallback = iter([False] * 8), True, False
        self.assertEqual((await self.ask("GET", "/v1/backup"))[1], b"onetwo")
        self.assertFalse(self.is_forced)
        self.wait.readiness = iter([False])
        _, body, _ = await self.ask("GET", "/v1/backup?progress=true&force=true")
        self.assertEqual((json.loads(body.split(b"\n")[0])["comparing"], self.is_forced), (True, True))

    async def test_difference_is_answered_without_waiting_for_the_next_poll(self) -> None:
        self.patch(backup, "POLL_INTERVAL_S", 10 * WAIT_S)
        self.wait.readiness, self.wait.risk = iter([False]), "the database differs"
        asked = Deferred.fromCoroutine(self.ask("GET", "/v1/backup?progress=true"))
        await until(lambda: self.wait.dumped_bytes)
        self.node.events.add("state_differs", 0, "a difference")
        self.assertIn(b"the database differs", (await asked)[1])

    async def test_forced_backup_with_reports_falls_back_if_the_dump_stalls(self) -> None:
        self.wait.readiness, self.wait.stall_s, self.wait.risk = repeat(False), 1.0, "old"
        _, body, _ = await self.ask("GET", "/v1/backup?progress=true&force=true")
        self.assertEqual(body, b'{"dumped_bytes":1,"ready":true,"warning":"old"}\nonetwo')

    async def test_failure_after_a_report_is_the_last_report(self) -> None:
        self.wait.readiness, self.wait.has_fallback = repeat(False), False
        self.patch(self.wait, "stalled_s", iter([0.0, 1.0]).__next__)
        _, body, _ = await self.ask("GET", "/v1/backup?progress=true")
        self.assertIn("first snapshot of a database", json.loads(body.splitlines()[-1])["error"])

    async def test_forced_backup_without_reports_falls_back_at_the_limit_with_an_escaped_warning(self) -> None:
        self.wait.readiness, self.wait.risk = repeat(False), "old\r\nX: y"
        code, body, headers = await self.ask("GET", "/v1/backup?force=true")
        self.assertEqual((code, body, headers.getRawHeaders("vbcast-warning")), (200, b"onetwo", [r"old\r\nX: y"]))

    async def test_backup_with_caveats_needs_no_force_and_has_a_warning(self) -> None:
        self.wait.weaknesses = BackupCaveats(not_compared=("seats",))
        code, body, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((code, body), (200, b"onetwo"))
        self.assertIn("seats was not compared", headers.getRawHeaders("vbcast-warning")[0])

    async def test_waiting_backup_takes_a_slot_until_its_client_disconnects(self) -> None:
        self.wait.readiness = repeat(False)
        client = await self.raw(GET.replace(b"backup", b"backup?progress=true"))
        await until(lambda: client.got)
        await self.refused(429, "overloaded", "GET", "/v1/backup")
        client.transport.abortConnection()
        await until(lambda: not self.api._backups._waiting)
        self.assertEqual(self.begun, [])

    async def test_backup_fails_if_the_first_snapshot_takes_too_long_but_head_does_not_wait(self) -> None:
        self.wait.readiness, self.wait.has_fallback = repeat(False), False
        self.assertEqual((await self.ask("HEAD", "/v1/backup"))[0], 200)
        code, body, _ = await self.ask("GET", "/v1/backup")
        self.assertEqual((code, self.begun), (503, []))
        self.assertIn("first snapshot of a database", body["detail"])

    async def test_backup_is_sent_whole_with_its_seq(self) -> None:
        code, body, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((code, body, self.begun[0].closed), (200, b"onetwo", 1))
        self.assertEqual(headers.getRawHeaders("content-type"), ["application/octet-stream"])
        self.assertEqual(headers.getRawHeaders("vbcast-applied"), [str(self.node.applied)])

    async def test_head_request_starts_no_backup(self) -> None:
        code, body, headers = await self.ask("HEAD", "/v1/backup")
        self.assertEqual((code, body, self.begun), (200, b"", []))
        self.assertEqual(headers.getRawHeaders("vbcast-applied"), [str(self.node.applied)])

    async def test_backup_confirmed_by_a_quorum_is_not_marked(self) -> None:
        _, _, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((headers.getRawHeaders("vbcast-quorum"), self.without_quorum), (["true"], False))

    async def test_backup_without_a_quorum_is_refused_before_any_dump_but_head_is_not(self) -> None:
        self.node.failure = NoQuorum("this node knows of no master")
        document = await self.refused(503, "no-quorum", "GET", "/v1/backup")
        self.assertRegex(document["detail"], "no quorum.*--force")
        self.assertEqual((self.begun, self.wait.dumped_bytes), ([], 0))
        self.node.failure = NoQuorum("this node knows of no master")
        code, _, headers = await self.ask("HEAD", "/v1/backup")
        self.assertEqual((code, headers.getRawHeaders("vbcast-quorum")), (200, ["false"]))

    async def test_backup_with_a_warning_is_refused_and_a_long_warning_keeps_the_advice(self) -> None:
        self.wait.risk = "old" * backup.TEXT_CHARS_MAX
        document = await self.refused(503, "no-quorum", "GET", "/v1/backup")
        self.wait.readiness = iter([False])
        _, body, _ = await self.ask("GET", "/v1/backup?progress=true")
        for text in (document["detail"], json.loads(body.splitlines()[-1])["error"]):
            self.assertRegex(text, "oldold.*--force")
        self.assertEqual(self.begun, [])

    async def test_forced_backup_is_served_although_the_first_snapshot_has_failed(self) -> None:
        def check() -> None:
            raise NoQuorum("a backup would lack a database")

        self.check = check
        self.wait.readiness, self.wait.has_fallback, self.wait.risk = repeat(False), False, "no rows"
        await self.refused(503, "no-quorum", "GET", "/v1/backup")
        code, body, headers = await self.ask("GET", "/v1/backup?force=true")
        self.assertEqual((code, body, headers.getRawHeaders("vbcast-warning")), (200, b"onetwo", ["no rows"]))

    async def test_forced_backup_without_a_quorum_is_served_and_marked(self) -> None:
        self.node.failure = NoQuorum("this node knows of no master")
        code, body, headers = await self.ask("GET", "/v1/backup?force=true")
        self.assertEqual((code, body), (200, b"onetwo"))
        self.assertEqual((headers.getRawHeaders("vbcast-quorum"), self.without_quorum), (["false"], True))

    async def test_disk_error_aborts_the_connection(self) -> None:
        """The client must not mistake a truncated backup for a complete one."""
        self.chunks = [b"one", StoreError("the disk is gone"), b"two"]
        client = await self.raw(GET)
        await client.lost
        self.assertFalse(client.got.endswith(b"0\r\n\r\n"))
        self.assertFalse(client.reason.check(ConnectionDone))
        self.assertEqual(self.begun[0].closed, 1)

    async def test_stalled_client_pauses_the_backup_and_is_disconnected(self) -> None:
        self.chunks = repeat(LARGE)
        client = await self.raw(GET)
        transport: Any = client.transport
        transport.pauseProducing()
        await until(lambda: self.begun and self.begun[0].closed)
        self.assertLess(self.begun[0].given, 32)

    async def test_disconnect_frees_the_backup_slot(self) -> None:
        stream = backup.BackupStream  # on a busy machine, the short stall limit would free the slot first
        self.patch(backup, "BackupStream", lambda request, source, _, clock: stream(request, source, WAIT_S, clock))
        self.chunks = repeat(LARGE)
        client = await self.raw(GET)
        await until(lambda: client.got)
        document = await self.refused(429, "overloaded", "GET", "/v1/backup")
        self.assertIn("too many backups in progress (1)", document["detail"])
        transport: Any = client.transport
        transport.abortConnection()
        await until(lambda: self.begun[0].closed)
        self.chunks = [b"one"]
        self.assertEqual((await self.ask("GET", "/v1/backup"))[:2], (200, b"one"))

    async def test_shutdown_aborts_the_backup(self) -> None:
        self.chunks = repeat(LARGE)
        client = await self.raw(GET)
        await until(lambda: client.got)
        self.api.close()
        await client.lost
        self.assertEqual(self.begun[0].closed, 1)

    async def test_removing_the_callers_token_aborts_the_backup(self) -> None:
        users, site = self.node.users, self.api.site
        users.put("eve", User(("operate",), tokens=(Token(sha256(b"secret").digest()),)))
        site.by_authorization = Authenticator(users, self.clock).by_header
        self.patch(site.protocol, "auth", NOBODY)
        self.patch(FakeBackup, "read", lambda backup: Deferred())
        client = await self.raw(GET.replace(b"Host", b"Authorization: Bearer secret\r\nHost"))
        await until(lambda: self.begun)
        users.put("eve", User(("operate",)))
        users.recheck_held()
        await client.lost
        await until(lambda: self.begun[0].closed)

    async def test_removing_a_user_with_a_certificate_aborts_the_backup(self) -> None:
        users = self.node.users
        users.put("eve", User(("operate",)))
        self.patch(self.api.site.protocol, "auth", AuthContext(Trust.NAMED, "eve"))
        self.patch(FakeBackup, "read", lambda backup: Deferred())
        client = await self.raw(GET)
        await until(lambda: self.begun)
        users.put("eve", None)
        users.recheck_held()
        await client.lost
        await until(lambda: self.begun[0].closed)

    async def test_node_that_has_applied_nothing_has_no_backup(self) -> None:
        """A node with a new, empty disk must not look like a cluster without keys."""
        self.node.applied = 0
        document = await self.refused(404, "not-found", "GET", "/v1/backup")
        self.assertIn("use another node", document["detail"])

    async def test_new_disk_with_a_part_of_the_log_has_no_backup(self) -> None:
        for path in ("/v1/backup", "/v1/backup?force=true"):
            self.node.has_caught_up, self.node.failure = False, NoQuorum("this node is lagging")
            self.assertIn("new disk", (await self.refused(503, "no-quorum", "GET", path))["detail"])

    async def test_query_parameter_is_rejected(self) -> None:
        await self.refused(400, "bad-request", "GET", "/v1/backup?seq=1")
        await self.refused(400, "bad-request", "GET", "/v1/backup?force=1")


class DisklessTests(HttpCase):
    """A node that cannot make backups."""

    async def test_backup_is_not_found(self) -> None:
        await self.refused(404, "not-found", "GET", "/v1/backup")
