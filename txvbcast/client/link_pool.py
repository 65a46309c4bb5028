"""Connections to nodes: which there are, which one is in use, when one is taken for lost.

One link is in use and another, to another node, is kept ready.  A node that says Leaving is left at once;
its link stays until everything on it is answered.  A node that is not normal itself tells where the others are; it
is used only while none of these answers, if it passes on what it is asked.  A link on which nothing is heard for
``silence_timeout_s`` while something is unanswered is given up, but never before a Ping had half of that
time to be answered, and the time in which this program itself was stopped does not count.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from txvbcast.client.effects import AllRefused, Close, Dial, Effect, Send
from txvbcast.client.link import SILENCE_TIMEOUT_S, LinkState, NodeLink
from txvbcast.client.targets import DialTarget, DialTargets
from txvbcast.wire.client_messages import ClientHello, Leaving, Ping, Refused, Welcome
from txvbcast.wire.limits import VERSION

#: While there is no link, another address is tried after this long beside those that do not answer.
HEAD_START_S: Final = 0.1
#: Links that are kept: the one in use, and one to change over to.
LINKS_MAX: Final = 2
#: Connections in the making at most.
DIALS_MAX: Final = 4
#: Of the Ping behind the ClientHello: in MessagePack it is a line end, so that a server of HTTP, which would wait for
#: one, says at once what it is.
LINE_END: Final = int.from_bytes(b"\r\n", "big")


class LinkPool:
    """All connections of a client.

    :param hello: the first message on each.
    :param silence_timeout_s: how long any node may be silent; None: as long as it says itself.
    :param out: where effects go.
    """

    def __init__(
        self, targets: DialTargets, hello: ClientHello, silence_timeout_s: float | None, out: list[Effect]
    ) -> None:
        self.targets = targets
        self.in_use: NodeLink | None = None
        self.cluster_id = hello.cluster_id
        self._hello = hello
        self._silence_timeout_s = silence_timeout_s
        self._out = out
        self._links: dict[int, NodeLink] = {}
        self._newest = 0
        self._dialled_s = 0.0
        self._pings = 0
        self._told_refused = False

    def find(self, number: int) -> NodeLink | None:
        """The link of that number; None when it was given up."""
        return self._links.get(number)

    def of_state(self, *states: LinkState) -> list[NodeLink]:
        """Links in these states, the oldest first."""
        return [link for link in self._links.values() if link.state in states]

    # --- the life of a link --------------------------------------------------------------

    def on_opened(self, link: NodeLink) -> None:
        """The connection stands."""
        link.state = LinkState.GREETING
        link.standby = self.in_use is not None
        self._out.append(Send(link.number, msgspec.structs.replace(self._hello, standby=link.standby)))
        self._out.append(Send(link.number, Ping(LINE_END, link.standby)))

    def on_heard(self, now_s: float, link: NodeLink) -> None:
        """Something came from the node: it is there."""
        link.heard_s = now_s
        link.pinged_s = None

    def on_welcome(self, now_s: float, link: NodeLink, welcome: Welcome) -> None:
        """The node takes this client, unless it is no use to us."""
        link.target.node_id = welcome.node_id
        objection = self._foreign(welcome)
        if not objection:
            self.cluster_id = welcome.cluster_id
            self.targets.learn(welcome.nodes)
            objection = self._useless(welcome)
        if objection:
            link.target.failed(now_s, objection)
            self.hang_up(link, objection)
            return
        link.state = LinkState.READY if welcome.serving else LinkState.SPARE
        link.node_id = welcome.node_id
        link.outstanding_max = welcome.outstanding_max
        if self._silence_timeout_s is None and welcome.heartbeat_timeout_ms:
            link.silence_timeout_s = welcome.heartbeat_timeout_ms / 1000
        link.payload_bytes_max = welcome.payload_bytes_max
        link.newest = welcome.newest
        link.target.answered(welcome.node_id)

    def _foreign(self, welcome: Welcome) -> str:
        """Why nothing that the node says is of use."""
        if welcome.version != VERSION:
            return f"node {welcome.node_id} speaks version {welcome.version}, this client speaks {VERSION}"
        if self.cluster_id and welcome.cluster_id != self.cluster_id:
            return f"node {welcome.node_id} is of cluster {welcome.cluster_id!r}, not {self.cluster_id!r}"
        return ""

    def _useless(self, welcome: Welcome) -> str:
        """Why a link to this node of the cluster is of no use."""
        if not welcome.serving and (not welcome.passes_on or self.of_state(LinkState.READY)):
            return f"node {welcome.node_id} takes no transactions now"
        if any(other.node_id == welcome.node_id for other in self.of_state(LinkState.READY, LinkState.SPARE)):
            return f"there is a link to node {welcome.node_id} already"
        return ""

    def on_refused(self, now_s: float, link: NodeLink, refused: Refused) -> None:
        """The node will not have this client."""
        link.target.said_no(now_s, refused.reason)
        if refused.nodes:
            self.targets.learn(refused.nodes)
        self.hang_up(link, refused.reason)
        if self.targets.all_refused and not self._told_refused:
            self._told_refused = True
            self._out.append(AllRefused(self.targets.problems()))

    def on_leaving(self, now_s: float, link: NodeLink, leaving: Leaving) -> None:
        """Its node will soon be away: nothing new goes there."""
        link.state = LinkState.LEAVING
        link.target.leaves(now_s, leaving.reason)

    def on_no_quorum(self, now_s: float, link: NodeLink) -> None:
        """The node sees no quorum; another one may."""
        link.no_quorum_until_s = now_s + link.silence_timeout_s

    def lose(self, now_s: float, link: NodeLink, problem: str) -> None:
        """The connection is gone, or could not be made."""
        self._links.pop(link.number, None)
        if not link.leaving:
            link.target.failed(now_s, problem)

    def hang_up(self, link: NodeLink, reason: str) -> None:
        """Give a link up."""
        if self._links.pop(link.number, None) is not None:
            self._out.append(Close(link.number, reason))

    # --- which links there should be ---------------------------------------------------------

    def choose(self, now_s: float) -> NodeLink | None:
        """The link to use: the one in use if it is any good, else another one that is ready."""

        def worse(link: NodeLink) -> tuple[bool, bool, int]:
            return now_s < link.no_quorum_until_s, link is not self.in_use, link.number

        ready = self.of_state(LinkState.READY)
        usable = sorted(ready or self._last_resort(), key=worse)
        self.in_use = usable[0] if usable else None
        for link in (*usable[:LINKS_MAX], *self.of_state(LinkState.GREETING)):
            self._tell_place(link)
        for link in usable[LINKS_MAX:]:
            link.state = LinkState.LEAVING
        if ready:
            self._leave_spare(now_s)
        return self.in_use

    def _last_resort(self) -> list[NodeLink]:
        """The spare links, once every other address has failed."""
        spare = self.of_state(LinkState.SPARE)
        return spare if self.targets.all_failed({link.target for link in spare}) else []

    def _leave_spare(self, now_s: float) -> None:
        """There is a better node than those that only pass on."""
        for link in self.of_state(LinkState.SPARE):
            link.state = LinkState.LEAVING
            link.target.leaves(now_s, f"node {link.node_id} is not normal")

    def _tell_place(self, link: NodeLink) -> None:
        """Let a node know whether this client needs its place there."""
        standby = self.in_use not in (None, link)
        if link.standby != standby:
            link.standby = standby
            self._ping(link)

    def _ping(self, link: NodeLink) -> None:
        self._pings += 1
        self._out.append(Send(link.number, Ping(self._pings, link.standby)))

    def dial(self, now_s: float) -> None:
        """Begin the connections that are missing."""
        while self._may_dial(now_s):
            target = self.targets.best(now_s, *self._taken())
            if target is None:
                return
            self._newest += 1
            self._dialled_s = now_s
            self._links[self._newest] = NodeLink(
                self._newest, target, now_s, self._silence_timeout_s or SILENCE_TIMEOUT_S
            )
            self._out.append(Dial(self._newest, target.address))

    def _may_dial(self, now_s: float) -> bool:
        dials = len(self.of_state(LinkState.DIALLING, LinkState.GREETING))
        ready = len(self.of_state(LinkState.READY))
        if ready:
            return ready == 1 and not dials
        return not dials or (dials < DIALS_MAX and now_s >= self._dialled_s + HEAD_START_S)

    def _taken(self) -> tuple[set[DialTarget], set[int]]:
        ready = {link.node_id for link in self.of_state(LinkState.READY, LinkState.SPARE)}
        return {link.target for link in self._links.values()}, ready

    # --- time ----------------------------------------------------------------------------------

    def silent(self, now_s: float) -> list[NodeLink]:
        """Ping the links that need it; those that are to be taken for lost."""
        lost = []
        for link in self._links.values():
            if link.check_s() > now_s:
                continue
            if link.state in (LinkState.DIALLING, LinkState.GREETING) or link.pinged_s is not None:
                lost.append(link)
            else:
                link.pinged_s = now_s
                self._ping(link)
        return lost

    def was_stopped(self, now_s: float) -> None:
        """This program was stopped: no node is to blame for what was not heard, and all have their time again."""
        for link in self._links.values():
            link.since_s = link.heard_s = now_s
            link.busy_s = now_s if link.busy_s is not None else None
            link.pinged_s = now_s if link.pinged_s is not None else None

    def in_use_check_s(self) -> float | None:
        """When to look at the link in use; None without one."""
        return self.in_use.check_s() if self.in_use is not None else None

    def next_s(self) -> float | None:
        """When to look again."""
        times = [link.check_s() for link in self._links.values()]
        ready = len(self.of_state(LinkState.READY))
        dials = len(self.of_state(LinkState.DIALLING, LinkState.GREETING))
        if ready == 0 and dials < DIALS_MAX or ready == 1 and not dials:
            next_s = self.targets.next_s(*self._taken())
            if next_s is not None:
                times.append(max(next_s, self._dialled_s + HEAD_START_S) if dials else next_s)
        return min(times, default=None)

    def retire(self, links: Iterable[NodeLink]) -> None:
        """Hang up those of the links whose node leaves and owes no answer any more."""
        for link in tuple(links):
            if link.leaving and link.idle:
                self.hang_up(link, "its node leaves")
