"""A web application with an embedded node. POST counts a visit on every node, and GET reads the count.

NODE_CONFIG=cluster/node1.yaml WEB_PORT=8080 twistd --nodaemon --pidfile= --python web_node.tac
"""

import os
from typing import Any

from klein import Klein
from twisted.application import service, strports
from twisted.internet import reactor
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.server import Site
from zope.interface import implementer

from txvbcast import Service, Tx
from txvbcast.errors import SubmissionError
from txvbcast.interfaces import IQueryableResourceManager
from txvbcast.monotonic import use_monotonic_time


@implementer(IQueryableResourceManager)
class Visits:
    name, applied_seq, count = "visits", 0, 0
    required_mode = "broadcast"  # no visit is refused, so none needs a vote

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> bytes:
        self.count += 1
        return b"%d\n" % self.count

    def abort(self, tx: Tx) -> None:
        pass

    def query(self, payload: bytes) -> bytes:
        return b"%d\n" % self.count

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, state: bytes, seq: int) -> None:
        self.count, self.applied_seq = int(state), seq


use_monotonic_time(reactor)  # before the first timer is set
node = Service.from_config(os.environ["NODE_CONFIG"], managers=[Visits()])
web = Klein()


@web.route("/", methods=["POST"])
async def visit(request: IRequest) -> bytes:
    return (await node.submit("visits", b"")).result


@web.route("/", methods=["GET"])
async def read(request: IRequest) -> bytes:
    return await node.query("visits", b"")  # after a restart, the manager's own count is behind at first


@web.handle_errors(SubmissionError)
def report(request: IRequest, failure: Failure) -> bytes:
    request.setResponseCode(503)  # type: ignore[no-untyped-call]
    return f"{failure.value}\n".encode()


# Twisted's application framework has no type annotations.
application = service.Application("visits")  # type: ignore[no-untyped-call]
node.setServiceParent(application)  # type: ignore[no-untyped-call]
site: Any = Site(web.resource())  # type: ignore[no-untyped-call]
listener = strports.service(f"tcp:{os.environ['WEB_PORT']}:interface=127.0.0.1", site)
listener.setServiceParent(application)  # type: ignore[no-untyped-call]
