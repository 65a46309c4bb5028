"""Poll all nodes while a guest waits for its turn, to choose a node for the request and to notice a lost quorum.

libvirt may suspend the waiting guest, as ``virsh migrate --timeout`` does before libvirt 11.0. If the quorum needs that
guest's member, only the end of the wait brings it back.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent import futures
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import complete
from txvbcast.runtime.threads import call_in_thread
from txvbcast.wire.status import MemberStatus, NodeStatus

POLL_INTERVAL_S: Final = 0.25
#: The quorum counts as lost after this many consecutive polls in which no node has reported one. Fewer would not
#: outlast an election, and more would prolong an outage beyond 3 s. Unlike a time, the count ignores a stall of this
#: process.
POLLS_WITHOUT_QUORUM_MAX: Final = 7


class Report(NamedTuple):
    """A node's status, and its row for the member whose guest waits."""

    api: Api
    status: NodeStatus
    member: MemberStatus


class QuorumMonitor:
    """The statuses of the given nodes, and of those that their member lists reveal. A slow node delays no other.

    :param name: the name or ID of the member whose guest waits.
    :param response_s: the time that a node gets to respond.
    """

    def __init__(self, given: Sequence[Api], name: str, response_s: float) -> None:
        self._nodes = distinct(given)
        self._name = name
        self._response_s = response_s
        self._requests: dict[str, futures.Future[Report]] = {}
        self._latest: dict[str, Report | CommandError] = {}
        self._polls_without_quorum = 0
        self._next_poll_s = time.monotonic()

    def choose_node(self) -> Report:
        """Return a new report of a node that has a quorum: if possible, another member's node.

        :raises CommandError: if the cluster has no quorum, or no node responds.
        """
        while True:
            time.sleep(self._pause_s)
            reports = self._poll()
            others = [each for each in reports if each.status["node_id"] != each.member["node_id"]]
            if others or (reports and len(self._latest) == len(self._nodes)):
                return (others or reports)[0]

    def wait_for(self, request: futures.Future[Any]) -> None:
        """Wait until a request is done.

        :raises CommandError: as soon as the cluster has no quorum, or no node responds.
        """
        while not futures.wait([request], self._pause_s).done:
            self._poll()

    @property
    def _pause_s(self) -> float:
        return max(0.0, self._next_poll_s - time.monotonic())

    def _poll(self) -> list[Report]:
        """Ask each node that has no request outstanding, and return the new reports that show a quorum."""
        self._next_poll_s = time.monotonic() + POLL_INTERVAL_S
        for api in self._nodes:
            if api.url not in self._requests:
                self._requests[api.url] = call_in_thread(partial(self._ask, api))
        futures.wait(self._requests.values(), POLL_INTERVAL_S)
        reports = [each for each in self._collect() if each.status["master"] and each.status["quorum"]["ok"]]
        failures = [each for each in self._latest.values() if isinstance(each, CommandError)]
        if len(failures) == len(self._nodes):
            raise min(failures, key=is_transient)
        if reports:
            self._polls_without_quorum = 0
        elif len(failures) < len(self._latest):  # the first response may take its full time
            self._polls_without_quorum += 1
        if self._polls_without_quorum >= POLLS_WITHOUT_QUORUM_MAX:
            raise CommandError("no-quorum", "no node reports a quorum")
        return reports

    def _collect(self) -> Iterator[Report]:
        for url in [api.url for api in self._nodes if self._requests[api.url].done()]:
            try:
                report = self._latest[url] = self._requests.pop(url).result()
            except CommandError as failed:
                self._latest[url] = failed
            else:
                self._nodes = distinct([*self._nodes, *advertised(report.api, report.status["members"])])
                yield report

    def _ask(self, api: Api) -> Report:
        status = complete(api.get("/v1/status", wait_s=self._response_s).to_json())
        for member in status["members"]:
            if self._name in (member["name"], str(member["node_id"])):
                return Report(api, status, member)
        raise CommandError("not-found", f"the cluster at {api.url} has no member {self._name!r}")


def advertised(api: Api, members: Sequence[MemberStatus]) -> Iterator[Api]:
    """Yield a client for each member that has reported a usable address, with the credentials of ``api``."""
    for member in members:
        with suppress(ValueError):
            yield api.for_address(member["http"] or "")


def distinct(nodes: Sequence[Api]) -> list[Api]:
    """Return one client for each URL, in the order of first appearance."""
    return list({api.url: api for api in nodes}.values())


def is_transient(failed: CommandError) -> bool:
    """Return whether a request may succeed later, or on another node."""
    return failed.code in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN)
