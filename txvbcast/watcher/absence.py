"""Announce, extend and end the absences of one guest for one kind of VM change.

No request is queued. :meth:`GuestAbsence.step` compares the operation on the host with the requests so far, and sends
what is missing. A retry therefore never announces an operation that is over, and never ends one that lasts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, Final, Protocol

import attrs
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.adapters.platform_adapter import LIMIT_S
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.config.units import format_duration
from txvbcast.events import ChangeOutcome
from txvbcast.node.absence.deferrable_changes import cancel
from txvbcast.node.absence.extension import JOB_STEP_S
from txvbcast.runtime.clock import Timer
from txvbcast.watcher.cluster import Endpoint, WatchedCluster, error_of, is_rejection
from txvbcast.watcher.sources import SUSPEND
from txvbcast.wire.status import MemberStatus

log = Logger("txvbcast.watcher")

#: An announcement also goes to the next node after this long without a response. A node normally needs a fifth of
#: it, and the default heartbeat timeout leaves time for two more. A duplicate costs one log entry.
HEDGE_S: Final = 0.1
#: The time before the same request goes to the same node again. The value is a rough choice.
RETRY_S: Final = 0.5
#: The interval between renewals. It must be well below half of a node's step, which is when the node extends.
RENEW_S: Final = 2.0
#: For this long, a pause that no node has accepted is still announced after its member was marked failed, which saves
#: the member's leases. Later, it would only make the member fail twice. This is the default of ``leases.hold_max``.
LATE_S: Final = 60.0
#: An end is retried for this long. That only limits the work for a node that never returns.
END_RETRY_S: Final = 3600.0


class AbsenceGuest(Protocol):
    """The guest of a :class:`GuestAbsence`."""

    @property
    def label(self) -> str:
        """The guest and its member, for the log."""

    @property
    def member(self) -> MemberStatus | None:
        """The guest's member, or None if the cluster has no such member."""

    @property
    def is_visible(self) -> bool:
        """Whether the watcher would see the end of an operation: libvirt responds, and has the guest."""

    @property
    def is_announcing(self) -> bool:
        """Whether one of the guest's operations is waiting for the response to its announcement."""

    def announcers(self) -> Sequence[Endpoint]:
        """Return the nodes that can announce for the guest's member, best first."""

    def step(self) -> None:
        """Call :meth:`GuestAbsence.step` for all of the guest's absences."""


@attrs.define(eq=False)
class Operation:
    """A VM change in progress on a guest.

    :ivar late_until_s: until when it is announced even if the member is listed as failed.
    :ivar is_closed: whether it gets no further announcements or extensions, although it lasts.
    :ivar announcer: the node that holds its announcement, or None if it needs one.
    :ivar key: the announcer's key of that announcement.
    :ivar round: a counter that makes the responses to earlier announcements void.
    """

    facts: Mapping[str, object]
    began_s: float
    is_copy: bool
    is_extended: bool
    late_until_s: float = -inf
    is_closed: bool = False
    announcer: Endpoint | None = None
    key: str = ""
    round: int = 0
    renew_s: float = -inf


class GuestAbsence:
    """The absences of one guest from one source.

    :ivar operation: the VM change in progress, or None.
    :ivar needs_end: whether an absence may exist that no node has been asked to end.
    :ivar ended_s: when a node last accepted an end.
    """

    def __init__(self, cluster: WatchedCluster, guest: AbsenceGuest, kind: str, source: str) -> None:
        self.kind = kind
        self.source = source
        self.operation: Operation | None = None
        self.ended_s = -inf
        self._cluster = cluster
        self._clock = cluster.clock
        self._guest = guest
        self._announcing: dict[Endpoint, float] = {}  # the outstanding announcements, and when each was sent
        self._ending: set[Endpoint] = set()
        self._tried_s: dict[Endpoint, float] = {}
        # A node that has not responded may announce later. Only an end that it receives itself is sure to follow that.
        self._holders: set[Endpoint] = set()
        self.needs_end = False
        self._outcome: ChangeOutcome = "done"
        self._end_by_s = -inf
        self._hedge: Timer | None = None
        self._last_problem = ""

    @property
    def is_announcing(self) -> bool:
        """Whether the operation is waiting for the response to its announcement."""
        return self.operation is not None and self.operation.announcer is None and bool(self._announcing)

    def begin(self, operation: Operation) -> None:
        """Record a new operation. Its end also covers an earlier one that is still to be sent."""
        self.operation, self._last_problem = operation, ""
        self._tried_s.clear()

    def end(self, outcome: ChangeOutcome) -> None:
        """Record that no operation is in progress, so that all absences from this source must end."""
        self.operation, self.needs_end, self._outcome = None, True, outcome
        self._end_by_s = self._clock.seconds() + END_RETRY_S
        self._tried_s.clear()

    def step(self) -> None:
        """Send the requests that are due."""
        operation, member = self.operation, self._guest.member
        if member is None:
            return
        if operation is None:
            self._send_ends(member["node_id"])
        elif operation.is_closed or not self._guest.is_visible:
            return
        elif operation.is_extended and self._clock.seconds() - operation.began_s > LIMIT_S - JOB_STEP_S:
            self._close(operation, f"it has reached the limit of {format_duration(LIMIT_S)}")
        elif operation.announcer is None:
            self._announce(operation, member)
        elif operation.is_extended and operation.renew_s <= self._clock.seconds():
            self._renew(operation, operation.announcer)

    def _close(self, operation: Operation, why: str) -> None:
        operation.is_closed = True
        log.warn("no longer announcing {kind} of {guest}: {why}", kind=self.kind, guest=self._guest.label, why=why)

    def _pick(self, nodes: Sequence[Endpoint]) -> Endpoint | None:
        """Return the first of ``nodes`` that has no recent or outstanding request, and count it as tried."""
        now_s = self._clock.seconds()
        self._tried_s = {node: at_s for node, at_s in self._tried_s.items() if now_s - at_s < RETRY_S}
        for node in nodes:
            if node not in self._tried_s and node not in self._announcing and node not in self._ending:
                self._tried_s[node] = now_s
                return node
        return None

    def _report(self, action: str, node: Endpoint, failure: Failure) -> CommandError:
        """Log a failed request, unless it repeats the last failure, and return its error."""
        error = error_of(failure)
        if (problem := f"{action} {error.kind}") != self._last_problem:
            self._last_problem = problem
            (log.error if is_rejection(error) else log.warn)(
                "cannot {action} {kind} of {guest} through node {node}: {error}",
                action=action,
                kind=self.kind,
                guest=self._guest.label,
                node=node.node_id,
                error=error.message,
            )
        return error

    # --- announcing ---

    def _announce(self, operation: Operation, member: MemberStatus) -> None:
        now_s = self._clock.seconds()
        if member["standing"] == "failed" and now_s >= operation.late_until_s:
            return  # the announcement would protect nothing, and would suspend all leases again
        if self._hedge is not None and self._hedge.active():
            return
        node = self._pick(self._guest.announcers())
        if node is None:
            return
        body = {
            "kind": self.kind,
            "member": member["node_id"],
            "source": self.source,
            # The statistics of a save tell how long it takes, but not how long the guest stays saved.
            "facts": dict(operation.facts) if operation.is_extended else {},
            "keep_vote": True,
            "wait_ms": 1,  # the operation has begun, so it cannot wait for an absence slot
            "on_timeout": "announce",
        }
        self._announcing[node] = now_s
        self._hedge = hedge = self._clock.callLater(HEDGE_S, self.step)
        sent = self._cluster.send(node, "POST", "/v1/inactive", {}, body)
        sent.addBoth(partial(self._on_announced, operation, operation.round, node, hedge))

    def _on_announced(
        self, operation: Operation, sent_round: int, node: Endpoint, hedge: Timer, result: dict[str, Any] | Failure
    ) -> None:
        took_s = self._clock.seconds() - self._announcing.pop(node)
        cancel(hedge)
        if isinstance(result, Failure):
            may_hold = self._report("announce", node, result).code is ExitCode.UNKNOWN
        elif may_hold := "key" in result:  # otherwise, an end has overtaken the announcement
            log.info(
                "announced {kind} of {guest} through node {node} in {took_ms} ms",
                kind=self.kind,
                guest=self._guest.label,
                node=node.node_id,
                took_ms=round(took_s * 1000),
            )
            if operation.announcer is None and operation.round == sent_round:
                operation.announcer, operation.key = node, str(result["key"])
                operation.late_until_s = operation.renew_s = -inf
        if may_hold:
            self._holders.add(node)
            self.needs_end = True
        self._guest.step()

    def _renew(self, operation: Operation, node: Endpoint) -> None:
        operation.renew_s = inf
        sent = self._cluster.send(node, "PATCH", f"/v1/inactive/keys/{operation.key}", {"source": self.source})
        sent.addBoth(partial(self._on_renewed, operation, operation.key, node))

    def _on_renewed(self, operation: Operation, key: str, node: Endpoint, result: dict[str, Any] | Failure) -> None:
        if operation is not self.operation or (operation.announcer, operation.key) != (node, key):
            return
        operation.renew_s = self._clock.seconds() + RENEW_S
        if isinstance(result, Failure):
            self._report("extend", node, result)
            operation.announcer = None
        elif result.get("state") == "held":
            operation.key = str(result.get("key", key))
        elif result.get("state") == "orphaned":  # the node has restarted
            operation.announcer = None
        else:
            self._close(operation, "it is overdue" if result.get("state") == "expired" else "its absence was ended")
        self._guest.step()

    # --- ending ---

    def _send_ends(self, member: int) -> None:
        if self._clock.seconds() > self._end_by_s:
            self._holders.clear()
            self.needs_end = False
        if self._guest.is_announcing:
            return  # one operation follows another, and the member must stay absent in between
        if self.kind == SUSPEND and not self.needs_end and not self._guest.is_visible:
            return  # a further end could hit a suspension on another host, which shares this source
        while node := self._pick([each for each in self._holders if each.responds]):
            self._send_end(member, node)
        if self.needs_end and not self._ending and (node := self._pick(self._guest.announcers())):
            self._send_end(member, node)

    def _send_end(self, member: int, node: Endpoint) -> None:
        self._ending.add(node)
        query = {"member": member, "source": self.source, "outcome": self._outcome}
        sent = self._cluster.send(node, "DELETE", "/v1/inactive", query)
        sent.addBoth(partial(self._on_ended, node, frozenset(self._holders)))

    def _on_ended(self, node: Endpoint, covered: frozenset[Endpoint], result: dict[str, Any] | Failure) -> None:
        self._ending.remove(node)
        if isinstance(result, Failure):
            may_have_ended = self._report("end", node, result).code is ExitCode.UNKNOWN
        else:
            may_have_ended, self.ended_s = True, self._clock.seconds()
            self.needs_end &= not self._holders <= covered
            self._holders.discard(node)
            if result.get("ended"):
                log.info(
                    "ended {kind} of {guest} through node {node}: {outcome}",
                    kind=self.kind,
                    guest=self._guest.label,
                    node=node.node_id,
                    outcome=self._outcome,
                )
        if may_have_ended and self.operation is not None:  # the end may have hit the next operation's announcement
            self.operation.announcer = None
            self.operation.round += 1
            self._tried_s.clear()
        self._guest.step()
