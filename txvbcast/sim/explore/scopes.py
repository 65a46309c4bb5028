"""What is searched: small clusters, and how often each thing may happen to them."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

import attrs

from txvbcast.config import (
    Address,
    HeartbeatConfig,
    InactivityConfig,
    MasterConfig,
    MemberConfig,
    ProtocolConfig,
    QueueConfig,
    QuorumConfig,
    ResponseTimeoutConfig,
)
from txvbcast.core.catchup import WINDOW_ENTRIES
from txvbcast.core.replica import Replica
from txvbcast.core.standing import Peer
from txvbcast.sim.explore.state_codec import FAR_S, TICK_S, TIMEOUT_S
from txvbcast.wire import messages
from txvbcast.wire.messages import Mode

#: What may happen only so often; everything else follows from it.
BUDGETS = (
    "submits",
    "claims",
    "silences",
    "beats",
    "crashes",
    "freezes",
    "leaves",
    "ends",
    "moves",
    "disks",
    "changes",
)


#: Who asks whether the master is lost, and the payload of a flight: what they decide may come at any time anyway.
PROMPT: frozenset[type[messages.Message]] = frozenset({messages.Probe, messages.ProbeReply, messages.Propose})
#: The same, and a part of the log comes as soon as it is asked for.
PROMPT_LOG: frozenset[type[messages.Message]] = PROMPT | {
    messages.Fetch,
    messages.Entries,
    messages.FetchRefused,
    messages.WantStart,
    messages.FetchSnapshot,
    messages.SnapshotChunk,
}
#: The same as PROMPT, and claims reach everyone at once, and so do the answers; the log comes piece by piece.
PROMPT_GRANTS: frozenset[type[messages.Message]] = PROMPT | {messages.Claim, messages.Grant}
#: The same as PROMPT_LOG, and claims reach everyone at once, and so do the answers.
PROMPT_CLAIMS: frozenset[type[messages.Message]] = PROMPT_LOG | {messages.Claim, messages.Grant}
#: Signs of life and hints, which other messages repeat.
LOST: frozenset[type[messages.Message]] = frozenset(
    {messages.Heartbeat, messages.HeartbeatReply, messages.Suspect, messages.Refuse}
)


@attrs.frozen
class ScopeSubmission:
    """A client's transaction; the client waits so long that it never gives up, unless it is ``hasty``.

    :ivar refused_by: the nodes whose resource manager says No to it.
    """

    node_id: int
    payload: bytes
    mode: Mode = Mode.BROADCAST
    hasty: bool = False
    refused_by: tuple[int, ...] = ()

    @property
    def timeout_s(self) -> float:
        """How long its client waits."""
        return TIMEOUT_S if self.hasty else FAR_S


@attrs.frozen
class Scope:
    """A cluster and the bounds of what happens to it.

    The cluster is settled first: every node normal, node 1 master, all messages delivered.

    :ivar submissions: made in this order, at any time.
    :ivar budgets: how often the things of :data:`BUDGETS` may happen in one run; nothing else is bounded.
    :ivar lazy_disk: writes wait for a "sync", and a crash may lose them; otherwise they are durable at once.
    :ivar claiming: nodes that may claim at any time, as soon as enough others have lost the master too.
    :ivar silent: nodes that may give the master up by themselves.
    :ivar crashing, leaving, frozen: who may crash, announce an absence, be stopped.
    :ivar moves_to: whom an operator may want for master.
    :ivar joining: nodes that are no members at first, and are started at any time.
    :ivar added, removed: who may become a member, and who may be removed.
    :ivar disks: what may become of the disk of a node that has crashed: ``wiped``, or ``reverted`` to when the cluster
        had settled, or after that the ``original`` again; never while it alone holds something that was performed.
    :ivar prompt: messages of these types arrive at once, as part of the step that sends them.
    :ivar lost: messages of these types never arrive.
    :ivar cut: (from, to) between which no message arrives.
    :ivar window: how many entries of the log travel at a time.
    :ivar has_states: every entry leads to a state on disk, and none is kept for who is away longer than it must.
    """

    name: str
    about: str
    nodes: int
    submissions: tuple[ScopeSubmission, ...] = ()
    budgets: Mapping[str, int] = attrs.field(factory=dict)
    lazy_disk: bool = False
    claiming: tuple[int, ...] = ()
    silent: tuple[int, ...] = ()
    crashing: tuple[int, ...] = ()
    leaving: tuple[int, ...] = ()
    frozen: tuple[int, ...] = ()
    moves_to: tuple[int, ...] = ()
    joining: tuple[int, ...] = ()
    added: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()
    disks: tuple[str, ...] = ()
    last_man_standing: bool = False
    handback: bool = False
    prompt: frozenset[type[messages.Message]] = PROMPT
    lost: frozenset[type[messages.Message]] = LOST
    cut: frozenset[tuple[int, int]] = frozenset()
    window: int = WINDOW_ENTRIES
    has_states: bool = False

    @property
    def node_ids(self) -> tuple[int, ...]:
        """All nodes."""
        return tuple(range(1, self.nodes + 1))

    @property
    def first_ids(self) -> tuple[int, ...]:
        """The nodes with which the cluster begins."""
        return tuple(node_id for node_id in self.node_ids if node_id not in self.joining)

    def config(self, node_id: int) -> ProtocolConfig:
        """What a node is told; all its times are multiples of a tick of one second."""
        ids = sorted({*self.first_ids, node_id})
        members = tuple(MemberConfig(k, f"node{k}", Address("127.0.0.1", 8400 + k)) for k in ids)
        config = ProtocolConfig(
            node_id,
            members,
            heartbeat=HeartbeatConfig(interval_s=2 * TICK_S, timeout_s=TIMEOUT_S),
            response_timeout=ResponseTimeoutConfig(normal_s=TIMEOUT_S),
            inactivity=InactivityConfig(margin=1.0, max_s=10 * FAR_S),
            quorum=QuorumConfig(last_man_standing=self.last_man_standing),
            master=MasterConfig(handback=self.handback, handback_delay_s=0.0),
        )
        return attrs.evolve(config, state_bytes=1, queue=QueueConfig(max_bytes=0)) if self.has_states else config

    def prepare(self, replica: Replica) -> None:
        """Give a replica what no configuration says.

        One that is away keeps the transactions that it is handed: to submit for others is the drivers' work, and a
        search has none.
        """
        replica.server.window = self.window
        for node_id in self.node_ids:
            replica.peers.setdefault(node_id, Peer.make(replica.context, node_id))
        replica.submissions.forwarding.refused_s = dict.fromkeys(self.node_ids, inf)


def _named(*scopes: Scope) -> dict[str, Scope]:
    return {scope.name: scope for scope in scopes}


_A = ScopeSubmission(1, b"a")
_B = ScopeSubmission(2, b"b")
_C = ScopeSubmission(1, b"c")
_VOTED = (
    ScopeSubmission(2, b"a", Mode.TWO_PHASE, hasty=True),
    ScopeSubmission(1, b"b", Mode.THREE_PHASE),
    ScopeSubmission(3, b"c", Mode.TWO_PHASE, refused_by=(2,)),
)
_ABSENCE = LOST - {messages.Heartbeat, messages.HeartbeatReply}

SCOPES: Mapping[str, Scope] = _named(
    Scope(
        "two",
        "two nodes, a flight from each, two changes of master, a crash that may lose what was not synced",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "claims": 2, "crashes": 1},
        lazy_disk=True,
        claiming=(1, 2),
        crashing=(1, 2),
    ),
    Scope(
        "three",
        "three nodes, a flight, two changes of master at any time",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 2},
        claiming=(1, 2, 3),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "crash",
        "three nodes, a flight, a change of master, a crash that may lose what was not synced",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 1, "crashes": 1},
        lazy_disk=True,
        claiming=(3,),
        crashing=(2,),
    ),
    Scope(
        "windows",
        "three nodes, two flights, two changes of master, a crash, the log comes entry by entry",
        nodes=3,
        submissions=(_A, _C),
        budgets={"submits": 2, "claims": 2, "crashes": 1},
        claiming=(2, 3),
        crashing=(3,),
        prompt=PROMPT_GRANTS,
        window=1,
    ),
    Scope(
        "states",
        "three nodes, two flights, a crash, two changes of master; entries go as soon as a state stands for them",
        nodes=3,
        submissions=(_A, _C),
        budgets={"submits": 2, "claims": 2, "crashes": 1, "beats": 2},
        claiming=(2, 3),
        crashing=(3,),
        prompt=PROMPT_CLAIMS,
        has_states=True,
    ),
    Scope(
        "disks",
        "three nodes, a flight, two crashes after which a disk may be empty or as it was before, a change of master",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 1, "crashes": 2, "disks": 1},
        claiming=(2, 3),
        crashing=(1, 2),
        disks=("wiped", "reverted"),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "clones",
        "three nodes, a flight, a copy takes the place of a node and is removed again, a change of master",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 2, "crashes": 2, "disks": 2},
        claiming=(1, 2),
        crashing=(2,),
        disks=("reverted", "original"),
        prompt=PROMPT_CLAIMS,
    ),
    Scope(
        "pair-disks",
        "two nodes, a flight from each, two crashes after which a disk may be empty or as it was before",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "claims": 2, "crashes": 2, "disks": 2},
        claiming=(1, 2),
        crashing=(1, 2),
        disks=("wiped", "reverted"),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "joining",
        "two nodes, a third one is added and starts, a flight, two changes of master",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 2, "changes": 1},
        claiming=(1, 2),
        joining=(3,),
        added=(3,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "leaving",
        "three nodes, one is removed, a flight, two changes of master",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 2, "changes": 1},
        claiming=(1, 2, 3),
        removed=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "members",
        "four nodes, two of them are removed, two changes of master",
        nodes=4,
        budgets={"claims": 2, "changes": 2},
        claiming=(2, 3),
        removed=(1, 4),
        prompt=PROMPT_LOG,
        lost=LOST | {messages.Committed},
    ),
    Scope(
        "exchange",
        "two nodes, a third one is added, and the first is removed, a change of master",
        nodes=3,
        submissions=(ScopeSubmission(2, b"a"),),
        budgets={"submits": 1, "claims": 1, "changes": 2},
        claiming=(2, 3),
        joining=(3,),
        added=(3,),
        removed=(1,),
        prompt=PROMPT_CLAIMS,
    ),
    Scope(
        "handover",
        "three nodes, two flights, an operator moves mastership",
        nodes=3,
        submissions=(_A, _B),
        budgets={"submits": 2, "moves": 1},
        moves_to=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "handover-claim",
        "the same, and another node claims mastership",
        nodes=3,
        submissions=(_A, _B),
        budgets={"submits": 2, "moves": 1, "claims": 1},
        claiming=(3,),
        moves_to=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "pair",
        "two nodes, the master announces an absence and comes back, a flight, a change of master",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "leaves": 1, "ends": 1, "claims": 1, "silences": 1},
        claiming=(1, 2),
        leaving=(1,),
        silent=(2,),
        lost=_ABSENCE,
    ),
    Scope(
        "standing",
        "three nodes, a silent member loses its vote, two changes of master",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "silences": 2, "claims": 2},
        claiming=(2, 3),
        silent=(1, 2),
        last_man_standing=True,
        prompt=PROMPT_LOG,
    ),
    Scope(
        "four",
        "four nodes, silent members lose their votes, two changes of master",
        nodes=4,
        budgets={"silences": 2, "claims": 2},
        claiming=(2, 4),
        silent=(1, 2),
        last_man_standing=True,
        prompt=PROMPT_LOG,
        lost=LOST | {messages.Committed},
    ),
    Scope(
        "parted",
        "four nodes, 4 hears all but 1 hears neither 2 nor 3, silent members lose their votes, two changes of master",
        nodes=4,
        submissions=(ScopeSubmission(2, b"a"),),
        budgets={"submits": 1, "silences": 2, "claims": 2},
        claiming=(1, 2),
        silent=(1, 2),
        last_man_standing=True,
        prompt=PROMPT_CLAIMS,
        cut=frozenset({(1, 2), (2, 1), (1, 3), (3, 1)}),
    ),
    Scope(
        "voted",
        "three nodes, a 2pc transaction of an impatient client, a 3pc one, a refused one",
        nodes=3,
        submissions=_VOTED,
        budgets={"submits": 3, "silences": 1},
        silent=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "voted-claim",
        "the same, and a change of master",
        nodes=3,
        submissions=_VOTED,
        budgets={"submits": 3, "silences": 1, "claims": 1},
        claiming=(3,),
        silent=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "frozen",
        "three nodes, a flight, the master is stopped for long and wakes, a change of master meanwhile",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "freezes": 1, "claims": 1},
        claiming=(2,),
        frozen=(1,),
        prompt=PROMPT_LOG,
    ),
)
