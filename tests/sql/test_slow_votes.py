"""Votes that take too long, because of their payload or because of their server."""

import contextlib
import threading

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.patience import WAIT_S
from tests.polling import until
from tests.sql.endless import ENDLESS, running_endless
from tests.sql.support import SOLD, SqlCase, applying, for_dialects, rows_of
from txvbcast.interfaces import Tx
from txvbcast.sql import Veto, call_timer, supervisor, votes
from txvbcast.sql.call_timer import PROMPT_TICKS, CallTimer
from txvbcast.sql.rehearsal import Rehearsal
from txvbcast.sql.url import session_factory

begin = Deferred.fromCoroutine
NEVER = 10**6


class SlowCase(SqlCase):
    """The limits are out of reach until a test lowers one, so that a busy machine changes nothing."""

    group_commit = False

    async def start_voter(self, *schema):
        self.calls, self.proceed = [], threading.Event()
        self.addCleanup(self.proceed.set)
        self.patch(supervisor, "TICK_S", 0.05)
        self.patch(call_timer, "PROMPT_TICKS", NEVER)
        self.patch(call_timer, "OPTIONAL_TICKS", NEVER)
        self.patch(supervisor, "PROMPT_TICKS", NEVER)
        self.database = self.seats(*schema)
        kind = applying(self.apply)
        kind.group_commit = self.group_commit
        self.manager = await self.start(self.database, kind)
        self.context = self.manager.context
        self.context.other_voters = lambda: {2, 3}

    def apply(self, cursor, payload):
        cursor.execute(SOLD)
        self.calls.append(payload)
        match payload.split()[0]:
            case b"endless":
                cursor.execute(ENDLESS)
            case b"swallowed":
                with contextlib.suppress(Exception):
                    cursor.execute(ENDLESS)
            case b"loop":
                while not self.proceed.wait(0.01):
                    cursor.execute("SELECT 1")
            case b"stuck":
                self.proceed.wait(WAIT_S)
                cursor.execute("SELECT 1")
            case b"veto":
                raise Veto("no")

    async def overdue(self, tx, *queued):
        """Vote, and let the limit pass once ``apply`` runs. Return the vote, and the pending ones of ``queued``."""
        self.calls.clear()
        voting, *others = [begin(self.manager.prepare(each)) for each in (tx, *queued)]
        await until(lambda: self.calls)
        patch = self.patch(supervisor, "SLOW_TICKS", 3)
        vote = await voting
        patch.restore()
        return vote, *others


@for_dialects(globals())
class Cancel(SlowCase):
    async def test_endless_vote_ends_on_the_server_and_is_refused_without_an_outage(self):
        await self.start_voter()
        for payload in (b"endless", b"swallowed", b"loop"):
            (vote,) = await self.overdue(self.tx(payload))
            self.assert_refused(vote, "SQL error on node 1: the vote was cancelled after 10 s; split", retry=False)
            self.assertEqual((running_endless(self.database), rows_of(self.database)), (0, []))
        self.assertEqual(await self.submit(self.manager, b"quick"), b"ok:")
        self.assertEqual(self.context.outages, [])
        self.assert_logged("cancelled after 10 s")

    async def test_commit_that_waits_for_an_endless_vote_succeeds(self):
        await self.start_voter()
        voting = begin(self.overdue(self.tx(b"endless")))
        self.assertEqual(await self.manager.commit(self.tx(b"quick")), b"ok:")
        self.assert_refused(*await voting, "split the work", retry=False)
        self.assertEqual((self.calls, self.context.outages), ([b"endless", b"quick"], []))


@for_dialects(globals(), "postgresql")
class DeferredTrigger(SlowCase):
    async def test_endless_deferred_trigger_is_cancelled_too(self):
        await self.start_voter(
            "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM pg_sleep(600); END$$",
            "CREATE CONSTRAINT TRIGGER t AFTER INSERT ON seats INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION f()",
        )
        self.assert_refused(*await self.overdue(self.tx(b"quick")), "split the work", retry=False)
        self.assertEqual(self.context.outages, [])


@for_dialects(globals(), "postgresql", "mariadb")
class Interrupt(SqlCase):
    async def test_late_interrupt_spares_the_next_session_with_the_same_role(self):
        new_session = session_factory(self.seats().url)
        former, later, through = sessions = [new_session() for _ in range(3)]
        for session in sessions:
            self.addCleanup(session.close)
            session.connect()
        former.claim("main")
        later.claim("main")
        sleep = self.pick(postgresql="SELECT 0 FROM pg_sleep(0.3)", mariadb="SELECT SLEEP(0.3)")
        sleeping = deferToThread(later.query, sleep)
        await until(lambda: through.interrupt(former) or sleeping.called)
        self.assertEqual(list(await sleeping), [(0,)])


@for_dialects(globals(), "sqlite")
class Judgement(SlowCase):
    async def test_apply_that_does_not_end_promptly_is_an_outage_and_vetoes_nothing(self):
        await self.start_voter()
        self.patch(call_timer, "PROMPT_TICKS", 2)
        voting = begin(self.overdue(self.tx(b"stuck")))
        self.assert_refused(await self.manager.prepare(self.tx(b"quick")), "has been running", retry=True)
        self.proceed.set()
        self.assert_refused(*await voting, "has been running", retry=True)
        await until(lambda: not self.context.outage)

    async def test_node_without_other_voters_lets_its_vote_pass(self):
        await self.start_voter()
        self.context.other_voters = set
        voting = begin(self.overdue(self.tx(b"loop")))
        await until(lambda: "has been running" in self.context.outage)
        self.proceed.set()
        self.assertEqual(await voting, (True,))

    async def test_slow_commit_is_an_outage_but_is_not_interrupted(self):
        await self.start_voter()
        self.patch(supervisor, "SLOW_TICKS", 3)
        committing = begin(self.manager.commit(self.tx(b"stuck")))
        await until(lambda: "has been running" in self.context.outage)
        self.proceed.set()
        self.assertEqual((await committing, self.calls), (b"ok:", [b"stuck"]))

    async def test_coordinator_decides_and_a_commit_that_is_slow_only_here_is_soon_an_outage(self):
        await self.start_voter()
        self.assertEqual(await self.overdue(tx := self.tx(b"loop", origin=2)), (True,))
        self.assertEqual(self.context.outages, [])
        self.patch(supervisor, "PROMPT_TICKS", 2)
        committing = begin(self.manager.commit(tx))
        await until(lambda: "has been running" in self.context.outage)
        self.proceed.set()
        self.assertEqual(await committing, b"ok:")

    async def test_commit_may_take_twice_as_long_as_the_coordinators_vote(self):
        await self.start_voter()
        await self.overdue(tx := self.tx(b"loop", origin=2))
        self.patch(supervisor, "PROMPT_TICKS", 1)
        await deferLater(reactor, 0.3)
        committing = begin(self.manager.commit(tx))
        await deferLater(reactor, 0.4)  # a busy machine only counts fewer ticks
        self.assertEqual(self.context.outages, [])
        self.proceed.set()
        await committing

    async def test_quick_vote_after_an_overdue_one_can_still_veto(self):
        await self.start_voter()
        await self.overdue(self.tx(b"loop"))
        self.assert_refused(await self.manager.prepare(self.tx(b"veto", origin=2)), "no", retry=False, veto=True)

    async def test_slow_votes_after_an_overdue_one_are_left_to_their_coordinator_for_a_while(self):
        await self.start_voter()
        await self.overdue(self.tx(b"loop"))
        self.patch(call_timer, "OPTIONAL_TICKS", 1)
        txs = self.tx(b"loop 1", origin=2), self.tx(b"loop 2", origin=2), self.tx(b"veto")
        running, queued, own = [begin(self.manager.prepare(tx)) for tx in txs]
        self.assertEqual((await running, await queued), (True, True))
        self.assertNotIn(b"loop 2", self.calls)
        self.assert_refused(await own, "no", retry=False, veto=True)
        self.assert_refused(await self.manager.prepare(self.tx(b"loop 1", origin=3)), "reserved", retry=True)
        self.patch(votes, "DELEGATE_S", 0)
        voting = begin(self.manager.prepare(self.tx(b"loop 3", origin=2)))
        await deferLater(reactor, 0.3)
        self.assertNoResult(voting)
        self.proceed.set()
        await voting

    async def test_coordinators_vote_includes_the_time_that_this_nodes_vote_was_queued(self):
        await self.start_voter()
        await self.overdue(self.tx(b"loop"))
        own, tx = begin(self.manager.prepare(self.tx(b"stuck"))), self.tx(b"endless", origin=2)
        voting = begin(self.manager.prepare(tx))
        await deferLater(reactor, 0.6)
        self.patch(call_timer, "OPTIONAL_TICKS", 1)
        self.proceed.set()
        self.assertEqual((await own, await voting), (True, True))
        self.proceed.clear()
        self.patch(supervisor, "PROMPT_TICKS", 1)
        committing = begin(self.manager.commit(Tx(tx.rm, b"stuck", tx.mode, tx.flight, tx.index, tx.seq)))
        await deferLater(reactor, 0.6)  # a busy machine only counts fewer ticks
        self.assertEqual(self.context.outages, [])
        self.proceed.set()
        await committing

    async def test_queued_votes_pass_if_they_are_quick_and_otherwise_do_not_each_take_the_whole_limit(self):
        await self.start_voter()
        queued = self.tx(b"quick"), self.tx(b"loop 1"), self.tx(b"loop 2"), self.tx(b"loop 3", origin=2)
        _, quick, running, waiting, delegated = await self.overdue(self.tx(b"loop"), *queued)
        self.assertIs(await quick, True)
        await until(lambda: b"loop 1" in self.calls)
        self.patch(call_timer, "PROMPT_TICKS", 1)
        for own in (running, waiting):
            self.assert_refused(await own, "busy with slow votes", retry=True)
        self.assertIs(await delegated, True)
        self.assertEqual((self.calls, self.context.outages), ([b"loop", b"quick", b"loop 1"], []))


class CallTimerTests(unittest.SynchronousTestCase):
    LIMIT = 40

    def setUp(self):
        self.timer = CallTimer()

    def queue(self, has_begun=True):
        self.timer.on_queued(vote := Rehearsal(lambda _: None))
        vote.has_begun = has_begun
        return vote

    def is_slow_after(self, ticks):
        for _ in range(ticks):
            self.timer.on_tick()
            self.timer.cancel_slow_votes(self.LIMIT)
        return self.timer.is_slow(self.LIMIT)

    def test_vote_is_cancelled_at_the_limit_and_is_slow_shortly_afterwards(self):
        vote = self.queue()
        self.assertEqual((self.is_slow_after(self.LIMIT - 1), vote.is_cancelled), (False, False))
        self.assertEqual((self.is_slow_after(1), vote.is_cancelled), (False, True))
        self.assertEqual([self.is_slow_after(PROMPT_TICKS - 1), self.is_slow_after(1)], [False, True])

    def test_vote_that_has_not_reached_apply_is_slow_and_not_cancelled(self):
        vote = self.queue(has_begun=False)
        self.assertEqual((self.is_slow_after(self.LIMIT), vote.is_cancelled), (True, False))

    def test_rollback_has_a_limit_of_its_own(self):
        for apply_ticks in (0, self.LIMIT):
            vote = self.queue()
            self.is_slow_after(apply_ticks)
            vote.has_applied = True
            self.assertEqual([self.is_slow_after(self.LIMIT + PROMPT_TICKS - 1), self.is_slow_after(1)], [False, True])
            self.timer.on_done()

    def test_vote_that_has_not_waited_for_an_overdue_one_has_the_whole_limit(self):
        self.queue(), self.queue()
        self.is_slow_after(self.LIMIT)
        self.timer.on_done()
        later = self.queue()
        self.timer.on_done()
        self.assertEqual((self.is_slow_after(self.LIMIT - 1), later.is_cancelled), (False, False))


@for_dialects(globals(), "postgresql")
class GroupedCancel(Cancel):
    group_commit = True
