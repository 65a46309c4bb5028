"""A full deduplication table lets groups span entries, and never finds a duplicate that the forecast has excluded."""

from random import Random

from msgspec import UNSET
from twisted.trial import unittest

from tests.node.test_dedup_eviction import Log
from txvbcast.node.managers import dedup, dedup_eviction, dedup_fingerprints
from txvbcast.node.managers.dedup import DedupLimits, DedupTable, ForwardDedupTable
from txvbcast.node.managers.dedup_forecast import DedupForecast
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import INT64_MAX, LEVEL, Label


class FullTableTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.log = Log(LEVEL, sessions=50, results=200, fingerprints=100)
        for number in range(1, 400):
            self.log.submit(f"order#{2 * number}")
            self.log.submit(f"other-{number}")

    def foreseen(self, labels):
        """Return how many entries the forecast passes, each with one of the labels."""
        forecast = DedupForecast(self.log.table)
        return next((at for at, each in enumerate(labels) if not forecast.is_new([each], self.log.seq)), len(labels))

    def named(self, *request_ids, since=None):
        return [label_of_one("kv", each, since=self.log.seq if since is None else since) for each in request_ids]

    def test_new_ids_of_every_kind_are_foreseen(self):
        self.assertEqual(self.log.table.free_space, (0, 0))
        for form in "booking-{}", "order#1{:03}", "booking-{}#1":
            self.assertEqual(self.foreseen(self.named(*map(form.format, range(40)))), 40)
        self.assertEqual(self.foreseen([Label(2, "kv", "client", n + 1, n, since=self.log.seq) for n in (0, 2, 4)]), 3)

    def test_numbers_out_of_order_are_foreseen_unless_the_floor_may_pass_them(self):
        self.assertEqual(self.foreseen(self.named("order#802", "order#800", "order#797")), 3)
        lowest = self.log.kept("order", 800)[0]
        self.assertEqual(self.foreseen(self.named("order#800", "order#802", f"order#{lowest + 1}")), 2)

    def test_numbers_of_an_active_client_are_foreseen_in_any_order_while_others_have_records_to_give_up(self):
        shuffled = [Label(1, "kv", "client", number) for number in (4, 1, 6, 5, 2, 8, 7)]
        self.log.apply(Label(1, "kv", "client", 3))
        self.assertEqual(self.foreseen(shuffled), 7)
        self.log = Log(LEVEL, sessions=50, results=200)
        for job in range(30):
            self.log.apply(Label(10, "kv", f"departed {job}", 1))
        self.log.apply(Label(1, "kv", "client", 3))
        self.assertEqual((self.log.table.free_space[1], self.foreseen(shuffled)), (0, 7))

    def test_since_that_is_older_than_all_names_matters_only_if_its_fingerprints_may_be_dropped(self):
        self.log.use_sessions(200)
        since = self.log.table.fingerprints.horizon + 30
        self.assertLess(since, self.log.table.horizon_of("new"))
        self.assertIn(self.foreseen(self.named(*(f"new-{n}" for n in range(49)), since=since)), range(1, 49))

    def test_session_that_an_earlier_entry_evicts_ends_the_forecast(self):
        self.log.submit("job#1")
        self.log.use_sessions(48)
        self.assertEqual(self.foreseen(self.named("a", "job#2", "b", "job#3")), 4)
        self.assertEqual(self.foreseen(self.named("a", "b", "job#2")), 2)

    def test_id_with_the_hash_of_a_coming_fingerprint_ends_the_forecast(self):
        digest = dedup_fingerprints.hash_of
        self.patch(dedup_fingerprints, "hash_of", lambda name: digest(name.replace("twin", "job#1")))
        self.assertEqual(self.foreseen(self.named("job#1", "twin")), 1)


class ExactnessTests(unittest.SynchronousTestCase):
    def compare(self, table, entries):
        """Apply the entries, and return how many of them a forecast has passed after a possible eviction."""
        certain, past_evictions = set(), set()
        for seq, (labels, voted) in enumerate(entries):
            self.assertFalse(table.take(labels, voted) and seq in certain)
            forecast, later = DedupForecast(table), seq + 1
            while later < len(entries) and forecast.is_new(*entries[later]):
                certain.add(later)
                past_evictions.update([later] if min(table.free_space) < 0 else [])
                later += 1
            table.keep(seq + 1, [b""] * 9, [b""] * 9)
        return len(past_evictions)

    def draw_entries(self, random, label_of):
        entries, lag = [], random.choice([1, 4, 12, 30])
        for seq in range(60):
            since = random.choice([None, max(0, seq - random.randrange(lag))])
            labels = [label_of(seq, since) for _ in range(random.randint(1, 3))]
            entries.append((labels, random.choice([INT64_MAX, max(0, seq - random.randrange(lag))])))
        return entries

    def test_no_duplicate_request_is_missed_at_any_level(self):
        def label_of(seq, since):
            name, number = f"s{random.randrange(names)}", 3 * seq + random.randint(1, spread)
            if (kind := random.random()) < unnumbered:
                return label_of_one("kv", random.choice([name, *[f"u{random.randrange(300)}"] * 9]), since=since)
            if kind < 0.8:
                return label_of_one("kv", f"{name}#{number}", since=since)
            done = random.choice([0, max(0, number - 9)])
            return Label(random.randint(1, 3), "kv", name, number, done, since=UNSET if since is None else since)

        foreseen = 0
        for random in map(Random, range(400)):
            names, spread, unnumbered = random.choice([2, 8, 30]), random.choice([3, 20]), random.choice([0, 0.4, 0.8])
            sessions = random.choice([2, 5, 9])
            table = DedupTable(
                limits=DedupLimits(sessions * random.choice([1, 3]), sessions, 99, random.choice([4, 16]))
            )
            table.on_level(random.choice([14, 16, 17, LEVEL, LEVEL]), 0)
            foreseen += self.compare(table, self.draw_entries(random, label_of))
        self.assertGreater(foreseen, 5000)

    def test_no_number_is_missed_that_the_floor_of_a_small_or_large_session_passes(self):
        def label_of(seq, since):
            name = random.choice([f"s{seq // period}", f"s{seq // period + 1}", f"s{random.randrange(9)}"])
            number = unused.setdefault(name, list(range(1, 200))).pop(random.randrange(spread))
            return Label(1, "kv", name, number, random.choice([0] * 9 + [max(0, number - spread)]))

        foreseen = 0
        for random in map(Random, range(400)):
            unused, period, spread = {}, random.choice([2, 5, 20]), random.choice([2, 4, 9])
            self.patch(dedup_eviction, "LARGE_DIVISOR", random.choice([1, 2, 4]))
            table = DedupTable(limits=DedupLimits(random.choice([12, 16, 32]), 12))
            table.on_level(random.choice([14, LEVEL, LEVEL, LEVEL]), 0)
            foreseen += self.compare(table, self.draw_entries(random, label_of))
        self.assertGreater(foreseen, 5000)

    def test_no_duplicate_forward_is_missed(self):
        def label_of(seq, since):
            first, name = 3 * seq + random.randint(1, 20), str(seq // 20 + random.randrange(5))
            return Label(random.randint(1, 2), "kv", first=first, forward_session=name)

        self.patch(dedup, "FORWARD_SESSIONS_MAX", 4)
        foreseen = 0
        for random in map(Random, range(60)):
            table = ForwardDedupTable(limits=DedupLimits(results=random.choice([4, 20]), sessions=50))
            table.on_level(LEVEL, 0)
            foreseen += self.compare(table, self.draw_entries(random, label_of))
        self.assertGreater(foreseen, 300)
