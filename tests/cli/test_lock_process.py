"""Tests of how ``vbcast kv lock`` decides, after its command, whether it had kept the lock."""

import asyncio
import time
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.cli.connection.failover import Failover, apis
from txvbcast.cli.kv import lock_process
from txvbcast.client.kv_results import KeyInfo
from txvbcast.client.lock_steps import HeldLock, LockClaim
from txvbcast.errors import NoQuorum

TTL_S = 3600
HELD = HeldLock(LockClaim("", "backup", 1, TTL_S, "holder"), 2)


class FinalCheckTests(SynchronousTestCase):
    """The reads are scripted, and no request is sent, so that no test has to outwait a TTL."""

    def setUp(self) -> None:
        self.patch(lock_process, "RETRY_DELAY_S", 0)
        self.process = lock_process.LockProcess(Failover(apis("127.0.0.1:1")), ("true",), False, 0)
        self.process._signalled = asyncio.Event()
        self.addCleanup(self.process._loop.close)
        self.lease = self.process._requests.new_lease(TTL_S)

    def outlast_ttl(self) -> None:
        self.lease._schedule.on_renewed(time.monotonic() - 2 * TTL_S)

    def loss(self, *reads: Callable[[], bool | None]) -> str:
        """Return the verdict. A read that returns None fails, and any further read hangs."""
        script = iter(reads)

        async def read_key(*_: object) -> KeyInfo | None:
            read = next(script, None)
            if (answer := read() if read else await asyncio.Future()) is None:
                raise NoQuorum("cut off")
            return KeyInfo(HELD.claim.key, b"", 2, 2, HELD.token, 1, HELD.claim.lease) if answer else None

        self.process._requests.read_key = read_key
        return self.process._loop.run_until_complete(asyncio.wait_for(self.process._find_loss(HELD, self.lease), 60))

    def test_failed_read_within_the_ttl_is_no_loss(self) -> None:
        self.assertEqual(self.loss(lambda: None), "")

    def test_paused_holder_reads_again_until_its_node_is_back(self) -> None:
        self.outlast_ttl()
        self.assertEqual(self.loss(lambda: None, lambda: True), "")
        self.assertIn("was deleted", self.loss(lambda: None, lambda: False))

    def test_renewal_during_a_failed_read_shows_that_the_lease_had_not_expired(self) -> None:
        self.outlast_ttl()
        self.assertEqual(self.loss(lambda: self.lease._schedule.on_renewed(time.monotonic())), "")

    def test_paused_holder_that_gives_up_its_lease_has_lost_the_lock(self) -> None:
        self.outlast_ttl()
        self.assertEqual(self.loss(lambda: None, lambda: self.lease._give_up("not renewed")), "not renewed")

    def test_paused_holder_that_is_signalled_reports_the_doubt(self) -> None:
        self.outlast_ttl()
        self.assertIn("may have expired", self.loss(self.process._signalled.set))
