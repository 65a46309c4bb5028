"""A node keeps a native client's listing between its pages, so that the listing outlasts the key history."""

import gc
from collections.abc import Iterable
from copy import copy
from random import Random
from typing import Any

from msgspec.structs import replace
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.api.fake_node import FakeNode
from tests.api.native.native_case import FACTS, HELLO
from tests.kv.snapshots import install_snapshot
from txvbcast.api.native.registry import ClientConnections
from txvbcast.client import recipes
from txvbcast.client.results import Items
from txvbcast.errors import Aborted, Forbidden
from txvbcast.kv import history, paged_listings, pinned_ranges, reader
from txvbcast.kv.paged_listings import IDLE_POLLS, POLL_INTERVAL_S
from txvbcast.kv.retention import GRACE_POLLS
from txvbcast.security.access import OPEN, AuthContext, Trust
from txvbcast.security.users import User
from txvbcast.wire import client_messages as m
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Compact, encode_command
from txvbcast.wire.messages import LEVEL

KEYS = [f"a/{number:02}" for number in range(20)]
VALUE = bytes(1000)
PAGE_KEYS = 3
EVE, BOB = AuthContext(Trust.NAMED, "eve"), AuthContext(Trust.NAMED, "bob")


class Node:
    """The native port of a fake node, without sockets."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.driver = FakeNode()
        self.driver.begin_revisions()
        self.kv = self.driver.service(clock)
        self.port = ClientConnections(self.driver, [self.kv], FACTS, access=self.driver.users)

    def ask(self, query: Any, auth: AuthContext = OPEN) -> Any:
        """Send a query in a new session, which ends with the response."""
        received: list[Any] = []
        connection = self.port.open(received.append, lambda: None)
        connection.received(HELLO)
        connection.auth = auth
        connection.received(query)
        if len(received) == 1:
            self.clock.advance(0)
        connection.gone()
        _, response = received
        return response


class Lister:
    """The clients' ``items()``, one page at a time.

    :ivar query: the request for the next page.
    """

    def __init__(self, prefix: str = "a/", auth: AuthContext = OPEN) -> None:
        self.auth = auth
        self.flow = recipes.items("kv", prefix, "linearizable", 5.0)
        self.query: Any = next(self.flow).message
        self.result: Items | None = None

    def read(self, node: Node, pages: int = 1) -> Lister:
        for _ in range(pages):
            response = node.ask(self.query, self.auth)
            if isinstance(response, m.QueryFailed) and response.kind is m.FailureKind.FORBIDDEN:
                raise Forbidden(response.reason)
            try:
                self.query = self.flow.send(response).message
            except StopIteration as done:
                self.result = done.value
        return self

    def finish(self, node: Node) -> Items:
        while self.result is None:
            self.read(node)
        return self.result


class ListingCase(SynchronousTestCase):
    """Two nodes with the same log, and a key history of a few changes."""

    def setUp(self) -> None:
        self.patch(reader, "KEYS_MAX", PAGE_KEYS)
        self.patch(history, "CHANGES", 30)
        self.patch(history, "PART_CHANGES", 4)
        self.patch(pinned_ranges, "BLOCK_KEYS", 2)
        self.patch(pinned_ranges, "STEP_KEYS", 4)
        self.clock = Clock()
        self.node, self.other = Node(self.clock), Node(self.clock)
        self.put(KEYS, VALUE)
        self.whole = self.current()

    def submit(self, payload: bytes) -> None:
        for node in self.node, self.other:
            node.driver.submit("kv", payload)

    def put(self, keys: Iterable[str], value: bytes = b"") -> None:
        for key in keys:
            self.submit(put_payload(key, value))

    def current(self, prefix: str = "a/") -> list[m.Item]:
        return [m.Item(*each) for each in self.node.driver.kv.items(prefix)]

    def trim(self) -> None:
        """Write another key until the key history has no earlier change."""
        self.put(["z"] * 50)

    def wait(self, polls: int = 3) -> None:
        """Let the nodes pin their listings, and check the limit."""
        self.clock.pump([1.01 * POLL_INTERVAL_S] * polls)

    def assert_fails(self, lister: Lister, node: Node | None = None) -> None:
        with self.assertRaisesRegex(Aborted, "the key history no longer reaches back to its start"):
            lister.finish(node or self.node)

    def assert_released(self) -> None:
        self.assertEqual((len(self.node.driver.kv.store.listings), self.clock.getDelayedCalls()), (0, []))


class TrimmedHistoryTests(ListingCase):
    def test_listing_shows_its_first_state_whenever_the_node_pins_it(self) -> None:
        for pages in range(1, 7):
            self.put(KEYS, b"%d" % pages)
            expected, applied = self.current(), self.node.driver.applied
            lister = Lister().read(self.node)
            self.put([*KEYS[::2], "a/10+", f"a/new{pages}"], b"later")
            self.submit(delete_payload(KEYS[-1]))
            self.trim()
            lister.read(self.node, pages - 1)
            self.wait()
            self.assertEqual((lister.finish(self.node), lister.result.applied), (expected, applied))

    def test_pages_are_served_while_the_keys_are_being_pinned(self) -> None:
        lister = Lister().read(self.node)
        self.put(KEYS)
        self.trim()
        self.clock.callLater(POLL_INTERVAL_S, lambda: lister.finish(self.node))  # directly after the first step
        self.wait()
        self.assertEqual(lister.result, self.whole)

    def test_every_page_can_be_requested_again(self) -> None:
        lister = Lister().read(self.node)
        self.trim()
        while lister.result is None:
            first = self.node.ask(lister.query)
            self.wait()
            self.assertEqual(self.node.ask(lister.query).spans, first.spans)
            lister.read(self.node)
        self.assertEqual(lister.result, self.whole)

    def test_late_request_for_an_earlier_page_does_not_disturb_the_listing(self) -> None:
        lister = Lister().read(self.node)
        late = lister.query
        expected = self.node.ask(late).spans[0].keys
        lister.read(self.node, 3)
        self.assertEqual(self.node.ask(late).spans[0].keys, expected)
        self.trim()
        self.assertTrue(self.node.ask(late).spans[0].forgotten)
        self.assertEqual(lister.finish(self.node), self.whole)

    def test_equal_listings_are_independent(self) -> None:
        first, second = Lister().read(self.node), Lister().read(self.node)
        self.trim()
        self.assertEqual([first.finish(self.node), second.finish(self.node)], [self.whole] * 2)

    def test_compaction_does_not_interrupt_a_listing(self) -> None:
        for node in self.node, self.other:
            node.driver.kv.on_level(LEVEL, node.driver.applied)
        lister = Lister().read(self.node)
        self.put(KEYS)
        self.submit(encode_command(Compact(self.node.kv.revision)))
        self.wait(GRACE_POLLS + 3)
        self.assertTrue(self.other.ask(lister.query).spans[0].forgotten)
        self.assertEqual(lister.finish(self.node), self.whole)

    def test_installed_snapshot_does_not_interrupt_a_listing(self) -> None:
        unpinned = Lister().read(self.node)
        for key in KEYS * 3:
            self.other.driver.submit("kv", put_payload(key, b"later"))
        install_snapshot(self.other.driver.kv, self.node.driver.kv)
        unpinned.read(self.node)
        self.wait()
        self.assertEqual(unpinned.finish(self.node), self.whole)

    def test_copies_of_values_from_a_snapshot_do_not_count_towards_the_limit(self) -> None:
        self.patch(pinned_ranges, "KEPT_BYTES_MAX", 0)
        lister, kv = Lister().read(self.node), self.node.driver.kv
        self.trim()
        self.wait()
        kv.restore_rows({name: copy(value) for name, value in kv.store.values.items()}, self.node.driver.applied)
        self.trim()
        self.wait()
        self.assertEqual(lister.finish(self.node), self.whole)

    def test_request_without_the_optional_fields_is_read_from_the_key_history(self) -> None:
        lister = Lister()
        for _ in range(2):
            (span,) = lister.query.spans
            lister.query = replace(lister.query, spans=(m.KeySpan(span.key, span.end, span.place),))
            lister.read(self.node)
        self.assert_released()
        self.trim()
        self.assert_fails(lister)

    def test_random_listings_show_one_state_or_fail_after_a_failover(self) -> None:
        random, listers, finished = Random(0), {}, 0
        for number in range(3000):
            choice, key = random.random(), random.choice(KEYS) + random.choice(("", "+"))
            if choice < 0.6:
                self.submit(put_payload(key, b"%d" % number) if choice < 0.45 else delete_payload(key))
            elif choice < 0.65:
                self.wait(1)
            elif len(listers) < 4:
                lister = Lister().read(self.node)
                listers[lister] = self.current(), self.node
            else:
                lister = random.choice([*listers])
                expected, node = listers[lister]
                next_node = random.choice([node] * 9 + [self.other if node is self.node else self.node])
                listers[lister] = expected, next_node
                try:
                    next_node.ask(lister.query)  # the response is lost
                    lister.read(next_node)
                except Aborted:
                    self.assertIsNot(next_node, node)
                    del listers[lister]
            for done in [each for each in listers if each.result is not None]:
                self.assertEqual(done.result, listers.pop(done)[0])
                finished += 1
        self.assertGreater(finished, 30)


class FailoverTests(ListingCase):
    def test_other_node_continues_from_its_key_history_and_then_keeps_the_listing(self) -> None:
        lister = Lister().read(self.node, 2)
        self.put(KEYS)
        lister.read(self.other)
        self.trim()
        self.wait()
        self.assertEqual(lister.finish(self.other), self.whole)

    def test_listing_fails_on_another_node_whose_key_history_is_trimmed(self) -> None:
        lister = Lister().read(self.node)
        self.trim()
        self.assert_fails(lister, self.other)

    def test_first_node_skips_the_pages_that_another_has_sent(self) -> None:
        lister = Lister().read(self.node).read(self.other, 3)
        self.trim()
        self.assertEqual(lister.finish(self.node), self.whole)

    def test_listing_fails_after_a_recovery_even_if_its_history_position_exists_again(self) -> None:
        for lost, later in (1, 0), (5, 0), (5, 10):
            self.node, self.other = Node(self.clock), Node(self.clock)
            self.put(KEYS)
            for key in KEYS[-lost:]:
                self.node.driver.submit("kv", put_payload(key, b"lost"))
            lister = Lister().read(self.node)
            self.other.driver.kv.jump_revision(0, self.other.driver.applied)
            self.put(KEYS[:later], b"later")
            self.assert_fails(lister, self.other)

    def test_revision_jump_ends_a_kept_listing(self) -> None:
        lister = Lister().read(self.node)
        self.node.driver.kv.jump_revision(0, self.node.driver.applied)
        self.assert_fails(lister)


class PermissionTests(ListingCase):
    def setUp(self) -> None:
        super().setUp()
        for name in "eve", "bob":
            self.node.driver.users.put(name, User(("read",)))
        self.lister = Lister(auth=EVE).read(self.node, 2)
        self.trim()

    def test_each_page_needs_the_permission(self) -> None:
        self.node.driver.users.put("eve", User(()))
        self.node.driver.users.recheck_held()
        self.assertRaises(Forbidden, self.lister.read, self.node)

    def test_other_user_neither_reads_nor_advances_a_listing(self) -> None:
        (span,) = self.lister.query.spans
        for key in span.key, KEYS[-3].encode() + b"\0":
            query = replace(self.lister.query, spans=(replace(span, key=key),))
            self.assertEqual(self.node.ask(query, BOB).spans, (m.SpanRead(forgotten=True),))
        self.assertEqual(self.lister.finish(self.node), self.whole)

    def test_listing_returns_nothing_for_a_range_other_than_its_own(self) -> None:
        (span,) = self.lister.query.spans
        for other in replace(span, end=span.key + b"\0"), replace(span, key=span.key + b"x"):
            (page,) = self.node.ask(replace(self.lister.query, spans=(other,)), EVE).spans
            self.assertEqual(page, m.SpanRead(forgotten=True))


class MemoryTests(ListingCase):
    def setUp(self) -> None:
        super().setUp()
        gc.disable()  # which would hide a late release
        self.addCleanup(gc.enable)

    def test_single_page_keeps_nothing(self) -> None:
        self.assertEqual(Lister("a/01").finish(self.node), self.whole[1:2])
        self.assert_released()

    def test_writers_do_not_record_their_changes_for_a_finished_or_pinned_listing(self) -> None:
        listings = self.node.driver.kv.store.listings
        Lister().finish(self.node)
        self.assertEqual(len(listings), 0)
        Lister().read(self.node)
        self.put("z")
        self.wait(1)
        self.assertEqual(len(listings), 0)

    def test_abandoned_and_finished_listings_expire(self) -> None:
        for is_written in False, True:
            abandoned, _ = Lister().read(self.node), Lister().finish(self.node)
            self.put("z" * is_written)
            self.wait(IDLE_POLLS + 1)
            self.assert_released()
        self.trim()
        self.assert_fails(abandoned)

    def test_each_page_postpones_the_expiry_and_a_pause_of_the_node_does_not_count(self) -> None:
        lister = Lister().read(self.node)
        self.trim()
        for _ in range(3):
            self.clock.advance(10 * IDLE_POLLS * POLL_INTERVAL_S)
            self.wait(IDLE_POLLS - 3)
            lister.read(self.node)
        self.assertEqual(lister.finish(self.node), self.whole)

    def test_stopped_store_keeps_no_listing(self) -> None:
        Lister().read(self.node)
        self.put("z")
        self.wait(1)
        Lister().read(self.node)
        self.clock.callLater(1.01 * POLL_INTERVAL_S, self.node.kv.listings.stop)
        self.put("z")
        self.wait(1)
        self.assert_released()
        self.assertEqual(Lister().finish(self.node), self.whole)
        self.assert_released()

    def test_listing_beyond_the_limit_is_read_from_the_key_history_until_another_has_finished(self) -> None:
        self.patch(paged_listings, "LISTINGS_MAX", 2)
        first, second, lucky, unlucky = (Lister().read(self.node) for _ in range(4))
        self.assertEqual(first.finish(self.node), self.whole)
        lucky.read(self.node)
        unlucky.read(self.node)
        self.trim()
        self.assert_fails(unlucky)
        self.assertEqual([second.finish(self.node), lucky.finish(self.node)], [self.whole] * 2)


class OverwrittenValuesTests(ListingCase):
    """The limit fits the values of one prefix, but not those of two."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(pinned_ranges, "KEPT_BYTES_MAX", len(KEYS) * (len(VALUE) + 300))
        self.other_keys = [key.replace("a", "b") for key in KEYS]
        self.put(self.other_keys, VALUE)

    def overwrite(self) -> None:
        self.put(KEYS + self.other_keys)
        self.trim()
        self.wait()

    def test_listing_fails_if_its_own_values_exceed_the_limit(self) -> None:
        lister = Lister("").read(self.node)
        self.overwrite()
        self.assert_released()
        self.assert_fails(lister)

    def test_listings_of_the_same_values_are_charged_once(self) -> None:
        listers = [Lister().read(self.node) for _ in range(5)]
        self.overwrite()
        self.assertEqual([each.finish(self.node) for each in listers], [self.whole] * 5)

    def test_abandoned_listing_is_ended_before_one_that_is_read(self) -> None:
        abandoned, active = Lister("b/").read(self.node), Lister().read(self.node)
        self.put("z")
        self.wait()
        active.read(self.node)
        self.overwrite()
        self.assert_fails(abandoned)
        self.assertEqual(active.finish(self.node), self.whole)

    def test_last_page_of_a_finished_listing_counts_but_is_dropped_first(self) -> None:
        finished, unfinished = Lister("b/").read(self.node), Lister().read(self.node)
        self.put("z")
        self.wait()
        finished.finish(self.node)
        self.overwrite()
        self.assertTrue(self.node.ask(finished.query).spans[0].forgotten)
        self.assertEqual(unfinished.finish(self.node), self.whole)

    def test_listing_is_ended_before_a_slower_range_stream(self) -> None:
        rows = self.successResultOf(self.node.kv.reader()).range(b"b/", b"b0")
        pinned, steps = self.node.kv.pins.pin(rows, self.node.kv.revision)
        list(steps)
        ended: list[None] = []
        with self.node.kv.pins.sending(pinned, lambda: ended.append(None)):
            lister = Lister().read(self.node)
            self.put("z")
            self.wait()
            lister.read(self.node)
            self.overwrite()
        self.assertEqual(ended, [])
        self.assert_fails(lister)
