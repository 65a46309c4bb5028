"""Subscribers of the key-value store."""

from tests.kv.snapshots import install_snapshot
from tests.kv.test_store import StoreCase
from txvbcast.kv.manager import KeyValueManager
from txvbcast.wire.kv import put_payload


class ListenerTests(StoreCase):
    def test_listener_sees_the_installed_snapshot(self) -> None:
        self.apply(put_payload("a", b"1"))
        lagging, seen = KeyValueManager(), []
        lagging.subscribe(lambda: seen.append(lagging.get("a")))
        install_snapshot(self.kv, lagging)
        self.assertEqual(seen, [(b"1", 2)])

    def test_listener_that_unsubscribes_does_not_hide_the_change_from_the_next(self) -> None:
        seen = []
        unsubscribe = self.kv.subscribe(lambda: unsubscribe())
        self.kv.subscribe(lambda: seen.append(self.kv.get("a")))
        self.apply(put_payload("a", b"1"))
        self.assertEqual(seen, [(b"1", 2)])
