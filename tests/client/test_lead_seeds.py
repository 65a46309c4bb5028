"""``lead`` under random announcements, overlapping pauses, crashes and partitions.

``TXVBCAST_SEED`` sets the first seed.
"""

import contextlib
from random import Random

from twisted.internet.defer import CancelledError

from tests.client.leaders import TTL_S, LeadCase
from tests.tiers import FIRST_SEED, cpu_bound, thorough
from txvbcast.client import ConditionFailed, steps
from txvbcast.errors import SubmissionError, Unsafe


@cpu_bound
class SeededTests(LeadCase):
    async def write_tokens(self, program):
        lock = program.locks[-1]
        is_held = steps.when(lock.key, create_revision=lock.token)
        try:
            while True:
                try:
                    await program.client.txn([is_held], [steps.put("token", str(lock.token))], check=True)
                except ConditionFailed:
                    raise
                except SubmissionError:
                    pass
                await program.sleep(0.5)
        except CancelledError:
            await program.sleep(self.random.choice((0, 0, 0.05, 2)))
            self.released_early |= lock.lease._schedule.is_released
            raise

    def disturb(self):
        cluster, random = self.cluster, self.random
        node = random.choice(list(cluster.simulation.nodes.values()))
        fault = random.choice(("announce", "announce and pause", "pause", "crash", "partition", "heal", "delete"))
        if not node.running:
            cluster.restart(node.node_id)
        elif node.frozen or node.node_id in cluster._absences:
            cluster.resume(node.node_id)
        elif fault.startswith("announce"):
            with contextlib.suppress(Unsafe):
                cluster.announce(node.node_id, force=random.random() < 0.7)
            cluster.advance(random.choice((0.001, 0.01, 0.2)))
            if fault.endswith("pause"):
                cluster.pause(node.node_id)
        elif fault == "delete":
            self.operator.txn(then=[steps.delete_prefix("job/")]).addErrback(lambda error: error.trap(SubmissionError))
        elif fault == "heal":
            cluster.heal()
        else:
            getattr(cluster, fault)(node.node_id)
        cluster.advance(random.choice((0.01, 0.3, 1, 1, TTL_S + 1)))
        if random.random() < 0.3:
            cluster.heal()

    def run_seed(self, seed):
        """Return the tokens of the fenced writes, in the order of the log."""
        self.random, self.released_early = Random(seed), False
        self.begin(self.random.choice((3, 3, 5)), seed)
        for node in 1, 2, 3, self.random.choice((1, None)):
            self.start(node, self.write_tokens)
        tokens, watch = [], self.operator.watch("token", since=0)
        for _ in range(20):
            self.disturb()
        self.cluster.recover()
        self.cluster.kill(self.programs.pop(self.random.randrange(4)).client)
        leaders, what = self.working_after(2.5 * TTL_S), f"seed {seed}"
        self.assertEqual((len(leaders), len(self.queue()), self.released_early), (1, 3, False), what)
        last = self.cluster.wait(self.operator.get("token"))
        while (entry := self.cluster.wait(anext(watch))).seq <= last.version:
            tokens += [int(key.value) for key in entry.keys]
        self.assertEqual((tokens, tokens[-1]), (sorted(tokens), leaders[0].locks[-1].token), what)
        for program in self.programs:
            own = [lock.token for lock in program.locks]
            self.assertEqual(own, sorted(set(own)), what)
            self.assertNoResult(program.leading)
        return tokens

    def test_tokens_only_rise_and_one_program_leads_at_the_end(self):
        runs = [self.run_seed(FIRST_SEED + k) for k in range(4)]
        self.assertGreater(sum(len(set(tokens)) for tokens in runs), 2 * len(runs))
        self.assertEqual(self.run_seed(FIRST_SEED), runs[0], "a seed must determine its run")

    @thorough
    def test_many_seeds(self):
        for k in range(4, 60):
            self.run_seed(FIRST_SEED + k)
