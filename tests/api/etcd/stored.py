"""A port whose services are the real ones, on a store in memory."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from tests.api.fake_node import FakeNode
from tests.api.grpc.in_memory_port import Client, Side
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.proto.services import STREAMING, UNARY
from txvbcast.api.etcd.server import methods
from txvbcast.wire.messages import MEMBERS_LEVEL


class StoredSide(Side):
    """The server's side.

    :ivar driver: performs every transaction at once; its ``replica.master`` is who is master.
    """

    def __init__(self) -> None:
        self.driver: Any = FakeNode()
        self.driver.replica = SimpleNamespace(master=1, journal=SimpleNamespace(log_epoch=1))
        self.store = self.driver.kv.store
        self.driver.kv.on_level(MEMBERS_LEVEL, 1)
        super().__init__()

    def methods(self) -> Any:
        """What is served."""
        driver = self.driver
        node = Backend(driver=driver, kv=driver.kv, leases=driver.leases, cluster_id=5, node_id=1, addresses=dict)
        return methods(node, self.clock)


class StoredClient(Client):
    """A client of it."""

    def ask(self, path: str, *fields: tuple[str, str], **request: Any) -> Any:
        """The answer to a call, or code and words of what is wrong."""
        stream = self.call(path, UNARY[path].request(**request), *fields)
        [answer] = self.messages(stream, UNARY[path].response) or [self.status(stream)]
        return answer

    def heard(self, path: str, stream: int) -> list[Any]:
        """What has come on a stream of answers, since the last look."""
        self.pump()
        found = self.messages(stream, STREAMING[path].response)
        self.events[stream] = []
        return found
