"""The Twisted, asyncio and blocking clients have the same API, although each spells it out separately."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Container

from twisted.trial import unittest

from txvbcast.client import aio, async_kv, blocking, blocking_kv, reactor_client


def parameters(function: Callable[..., object], ignored: Container[str] = ()) -> list[str]:
    """Describe the name, kind, type and default of each parameter. Return types differ by design."""
    found = inspect.signature(function, annotation_format=Format.STRING).parameters.values()
    return [f"{each} ({each.kind.description})" for each in found if each.name not in ignored]


def public_api(cls: type, ignored: Container[str] = ()) -> dict[str, list[str] | None]:
    """Map each public method to its parameters, and each other public attribute to None."""
    return {
        name: parameters(member) if inspect.isfunction(member) else None
        for name, member in inspect.getmembers(cls)
        if not name.startswith("_") and name not in ignored
    }


class SignatureTests(unittest.SynchronousTestCase):
    maxDiff = None

    def test_clients_have_the_same_methods(self) -> None:
        connection_callbacks = {"on_opened", "on_ready", "on_lost", "on_tls_failed"}
        expected = public_api(reactor_client.Client, connection_callbacks)
        self.assertIn("submit", expected)
        self.assertEqual(public_api(aio.Client, connection_callbacks), expected)
        del expected["lead"]  # a thread cannot be cancelled
        self.assertEqual(public_api(blocking.Client, {"run", "next_event", "unfollow"}), expected)

    def test_connect_functions_have_the_same_parameters(self) -> None:
        expected = parameters(blocking.connect)
        self.assertEqual(parameters(reactor_client.connect, {"reactor"}), expected)
        # The asyncio client never had the earlier name of silence_timeout.
        self.assertEqual(parameters(aio.connect), parameters(blocking.connect, {"patience"}))

    def test_leases_locks_and_watches_have_the_same_methods(self) -> None:
        for blocking_class, async_class in (blocking_kv.Lease, async_kv.Lease), (blocking_kv.Lock, async_kv.Lock):
            expected = public_api(async_class)
            expected["when_lost"].append("timeout: 'float | None' = None (positional or keyword)")
            self.assertEqual(public_api(blocking_class), expected)
        self.assertEqual(public_api(blocking_kv.Watch, {"wait"}), public_api(async_kv.Watch))
