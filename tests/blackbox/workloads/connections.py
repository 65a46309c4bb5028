"""Bursts of TLS connections. A node must complete their handshakes, and release them when they close."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

from tests.blackbox.lab import endpoint
from tests.blackbox.ports import PORTS, eventually
from tests.blackbox.workloads.base import Step, Workload

_BURST: Final = 100
_BURST_S: Final = 10.0


class Connections(Workload):
    """Clients that connect at the same moment, to each port in turn."""

    required = PORTS
    rest = 5.0
    pause_s = 5.0

    def steps(self) -> Iterable[Step]:
        return (lambda: asyncio.run(self._burst(min(PORTS, key=self.done.__getitem__))),)

    async def _burst(self, port: str) -> None:
        where, writers = endpoint(self.any_node(), port), []

        async def connect() -> None:
            with contextlib.suppress(OSError):  # includes TimeoutError
                async with asyncio.timeout(_BURST_S):
                    _, writer = await asyncio.open_connection(where.host, where.port, ssl=self.lab.credentials.context)
                    writers.append(writer)

        await asyncio.gather(*(connect() for _ in range(_BURST)))
        self.done[port] += len(writers)
        for writer in writers:
            writer.transport.abort()

    def check(self) -> Iterable[str]:
        def are_released() -> bool:
            statuses = (node.api.get("/v1/status").to_json() for node in self.lab.nodes.values())
            return all(max(status["clients"].values()) < _BURST for status in statuses)

        eventually(self.lab, "the nodes have released the connections of the bursts", are_released)
        return ()
