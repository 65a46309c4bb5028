"""Tests that invalid arguments from an embedding application fail the call without stopping the node."""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import maybeDeferred

from tests.embedded_case import EmbeddedCase
from txvbcast.service import Service
from txvbcast.wire.messages import Label, Mode

#: Values that are invalid for most arguments.
ODD: list[Any] = [
    5, None, b"x", "\ud800", "x" * 10**6, object(), float("nan"), float("inf"), -1, [], {"a": 1}, 2**70, [b"x"],
]  # fmt: skip


class NullSink:
    """An outcome sink that ignores everything."""

    def committed(self, *arguments: Any) -> None: ...

    failed = committed


class InvalidArgumentTests(EmbeddedCase):
    """Pass each odd value for each argument of each call, with all other arguments valid."""

    def calls(self, service: Service) -> dict[str, Callable[[Any], Any]]:
        """Return the calls, by the argument that receives the odd value."""
        driver, label = service.driver, (Label(1, "kv", "s", 1),)
        return {
            "rm": lambda odd: service.submit(odd, b""),
            "payload": lambda odd: service.submit("kv", odd),
            "mode": lambda odd: service.submit("kv", b"", odd),
            "timeout": lambda odd: service.submit("kv", b"", timeout=odd),
            "request_id": lambda odd: service.submit("kv", b"", request_id=odd),
            "payloads": lambda odd: driver.submit_many(odd, label, Mode.BROADCAST, 1.0, NullSink()),
            "one of them": lambda odd: driver.submit_many((odd,), label, Mode.BROADCAST, 1.0, NullSink()),
            "labels": lambda odd: driver.submit_many((b"",), odd, Mode.BROADCAST, 1.0, NullSink()),
            "session": lambda odd: driver.submit_many(
                (b"",), (Label(1, "kv", odd, 1),), Mode.BROADCAST, 1.0, NullSink()
            ),
            "number": lambda odd: driver.submit_many(
                (b"",), (Label(1, "kv", "s", odd),), Mode.BROADCAST, 1.0, NullSink()
            ),
            "barrier": lambda odd: driver.read_barrier(odd),
            "kind": lambda odd: service.begin_change(odd, 1.0),
            "expected": lambda odd: service.begin_change("freeze", odd),
            "facts": lambda odd: service.begin_change("freeze", 1.0, odd),
            "a fact": lambda odd: service.begin_change("freeze", None, {"expected_s": odd}),
            "source": lambda odd: service.begin_change("freeze", 1.0, source=odd),
            "wait": lambda odd: service.begin_change("freeze", 1.0, wait=odd),
            "change": lambda odd: service.end_change(odd),
        }

    async def test_node_keeps_running_and_can_restart_after_odd_arguments(self) -> None:
        await self.start()
        service = self.services[1]
        for call in self.calls(service).values():
            for odd in ODD:
                answer = maybeDeferred(call, odd)
                answer.addErrback(lambda failure: None)
                for record in service.driver.absences.documents():
                    if record["outcome"] is None:
                        change_id = int(str(record["change_id"]))
                        self.assertRaises((TypeError, ValueError), service.end_change, change_id, odd)
                        service.end_change(change_id)
        await self.until(self.settled)
        self.assertEqual((await service.submit("register", b"still there")).result, b"")
        await service.stopService()
        self.services[1] = Service(self.configs[1], [self.registers[1]], on_halt=self.fail)
        self.services[1].startService()
        await self.services[1].listening
        await self.until(self.settled)
        await self.until(lambda: self.registers[1].held == b"still there")
