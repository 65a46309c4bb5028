"""A web application with an embedded node. GET reads the counter, and POST adds the number in its body.

NODE_CONFIG=cluster/node1.yaml WEB_PORT=8081 twistd --nodaemon --pidfile= --python counter.tac
"""

import os
import sys

from klein import Klein
from twisted.application import service, strports
from twisted.internet import reactor
from twisted.web.server import Site

from txvbcast import Service, errors
from txvbcast.monotonic import use_monotonic_time

use_monotonic_time(reactor)  # before the first timer is set
try:
    node = Service.from_config(os.environ["NODE_CONFIG"])
    counter = node.resource_manager("counter")  # the plugin has created it from the configuration
except (errors.ConfigError, ValueError) as error:
    sys.exit(str(error))  # twistd would print a traceback
web = Klein()


@web.route("/", methods=["GET"])
async def read(request):
    await node.read_barrier()  # after a restart, the counter is behind at first
    return b"%d\n" % counter.value


@web.route("/", methods=["POST"])
async def add(request):
    committed = await node.submit("counter", request.content.read(100), "3pc")
    return committed.result + b"\n"


@web.handle_errors(errors.SubmissionError)
def report(request, failure):
    request.setResponseCode(409 if failure.check(errors.Aborted) else 503)
    return f"{failure.value}\n"


application = service.Application("counter")
node.setServiceParent(application)
listener = strports.service(f"tcp:{os.environ['WEB_PORT']}:interface=127.0.0.1", Site(web.resource()))
listener.setServiceParent(application)
