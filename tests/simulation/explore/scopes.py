"""The model checker's scopes: small clusters, with limits on how often each event may occur.

The scopes ``votes`` and ``votes-four`` begin with two absences in force, so that the search reaches both rules for the
return of votes.
"""

from collections.abc import Mapping
from math import inf

import attrs

from tests.simulation.explore.state_codec import FAR_S, TICK_S, TIMEOUT_S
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
from txvbcast.core.node_states.standing import Peer
from txvbcast.core.queue.catchup import WINDOW_ENTRIES
from txvbcast.core.replica import Replica
from txvbcast.wire import messages
from txvbcast.wire.messages import Mode

#: Kinds of event that a scope allows only a limited number of times. All other events are consequences of these.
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


#: Message types that the model checker delivers immediately, to keep the state space small: pre-votes and proposals.
#: Their consequences can still occur at any time.
PROMPT: frozenset[type[messages.Message]] = frozenset({messages.Probe, messages.ProbeReply, messages.Propose})
#: A larger set of message types to deliver immediately: those in PROMPT, plus log and snapshot transfers.
PROMPT_LOG: frozenset[type[messages.Message]] = PROMPT | {
    messages.Fetch,
    messages.Entries,
    messages.FetchRefused,
    messages.WantStart,
    messages.FetchSnapshot,
    messages.SnapshotChunk,
}
#: The message types in PROMPT, plus vote requests and votes. Log transfers can still be delayed chunk by chunk.
PROMPT_GRANTS: frozenset[type[messages.Message]] = PROMPT | {messages.Claim, messages.Grant}
#: The message types in PROMPT_LOG, plus vote requests and votes.
PROMPT_CLAIMS: frozenset[type[messages.Message]] = PROMPT_LOG | {messages.Claim, messages.Grant}
#: The message types in PROMPT_CLAIMS, plus those of absences and of voting on flights.
PROMPT_ABSENCES: frozenset[type[messages.Message]] = PROMPT_CLAIMS | {
    messages.Inactive,
    messages.Confirmed,
    messages.Unsafe,
    messages.Resumed,
    messages.Normal,
    messages.Vote,
    messages.Decide,
}
#: Message types that the model checker drops: heartbeats and hints, whose contents other messages repeat.
LOST: frozenset[type[messages.Message]] = frozenset(
    {messages.Heartbeat, messages.HeartbeatReply, messages.Suspect, messages.Refuse}
)


@attrs.frozen
class ScopeSubmission:
    """A transaction that a client submits during a model checker search.

    :ivar hasty: whether the client has a short timeout. Otherwise it never times out.
    :ivar refused_by: the nodes whose resource manager votes against the transaction.
    """

    node_id: int
    payload: bytes
    mode: Mode = Mode.BROADCAST
    hasty: bool = False
    refused_by: tuple[int, ...] = ()

    @property
    def timeout_s(self) -> float:
        """The client's timeout, in seconds."""
        return TIMEOUT_S if self.hasty else FAR_S


@attrs.frozen
class Scope:
    """One configuration of the model checker: a small cluster, and limits on the events that may occur in it.

    The search starts from a settled cluster: every node is normal, node 1 is master, and all messages are delivered.

    :ivar submissions: the transactions, which are submitted in this order at any time.
    :ivar budgets: how often each event in :data:`BUDGETS` may occur in one trace. Nothing else is limited.
    :ivar lazy_disk: whether writes wait for a ``sync`` event, so that a crash may lose them.
    :ivar claiming: the nodes that may start an election at any time. As many other nodes as the candidate needs then
        time out the master too.
    :ivar silent: the nodes that may time out their peers without a matching timeout on any other node.
    :ivar crashing: the nodes that may crash.
    :ivar leaving: the nodes that may announce an absence.
    :ivar absent: the nodes that announce an absence, in this order, between the settling and the search.
    :ivar kind: the kind of VM change of all absences.
    :ivar copied: if not empty, all absences are a platform's, and those of these nodes are copies.
    :ivar frozen: the nodes that may be paused.
    :ivar moves_to: the nodes to which an operator may move mastership.
    :ivar joining: the nodes that are initially not members, and may start at any time.
    :ivar added: the nodes that may be added as members.
    :ivar removed: the members that may be removed.
    :ivar disks: the possible replacements for a crashed node's disk: ``wiped``, ``reverted`` to its contents when the
        cluster settled, or the ``original`` again. A disk with the only copy of an applied entry is never replaced.
    :ivar planned_floor: ``quorum.planned_floor``. By default it is unset, so absences take no votes.
    :ivar prompt: the message types that are delivered within the step that sends them.
    :ivar lost: the message types that are never delivered.
    :ivar cut: the (sender, receiver) pairs whose messages are never delivered.
    :ivar window: the number of log entries that nodes transfer at a time.
    :ivar has_snapshots: whether every entry triggers a snapshot, and no extra log is retained for absent members.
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
    absent: tuple[int, ...] = ()
    kind: str = "freeze"
    copied: tuple[int, ...] = ()
    frozen: tuple[int, ...] = ()
    moves_to: tuple[int, ...] = ()
    joining: tuple[int, ...] = ()
    added: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()
    disks: tuple[str, ...] = ()
    planned_floor: int = QuorumConfig().planned_floor
    last_man_standing: bool = False
    handback: bool = False
    prompt: frozenset[type[messages.Message]] = PROMPT
    lost: frozenset[type[messages.Message]] = LOST
    cut: frozenset[tuple[int, int]] = frozenset()
    window: int = WINDOW_ENTRIES
    has_snapshots: bool = False

    @property
    def node_ids(self) -> tuple[int, ...]:
        """The IDs of all nodes."""
        return tuple(range(1, self.nodes + 1))

    @property
    def first_ids(self) -> tuple[int, ...]:
        """The IDs of the initial members."""
        return tuple(node_id for node_id in self.node_ids if node_id not in self.joining)

    def config(self, node_id: int) -> ProtocolConfig:
        """Return a node's configuration, in which all times are multiples of a one-second tick."""
        ids = sorted({*self.first_ids, node_id})
        members = tuple(MemberConfig(k, f"node{k}", Address("127.0.0.1", 8400 + k)) for k in ids)
        config = ProtocolConfig(
            node_id,
            members,
            heartbeat=HeartbeatConfig(interval_s=2 * TICK_S, timeout_s=TIMEOUT_S),
            response_timeout=ResponseTimeoutConfig(normal_s=TIMEOUT_S),
            inactivity=InactivityConfig(margin=1.0, max_s=10 * FAR_S),
            quorum=QuorumConfig(self.planned_floor, self.last_man_standing),
            master=MasterConfig(handback=self.handback, handback_delay_s=0.0),
        )
        return attrs.evolve(config, state_bytes=1, queue=QueueConfig(max_bytes=0)) if self.has_snapshots else config

    def prepare(self, replica: Replica) -> None:
        """Adjust the replica settings that the configuration does not cover.

        This stops an absent node from forwarding its clients' transactions to another node. Forwarding is done by the
        production driver, which the model checker does not run. It also disables streams, whose timestamps would
        multiply the states.
        """
        replica.server.window, replica.server.may_stream = self.window, False
        replica.mastership.core.backoff.timeouts_max = 0  # extra time would only hide competing claims
        replica.context.random = int  # a replay must produce the identities of the search
        if not self.crashing and not self.frozen:
            replica.disks.known.disks_max = 0  # only a reopened link reads these records, which multiply the states
        for node_id in self.node_ids:
            replica.peers.setdefault(node_id, Peer.make(replica.context, node_id))
        replica.coordinator.forwarding.refused_s = dict.fromkeys(self.node_ids, inf)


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
        "two nodes, a flight from each, two changes of master, a crash that may lose unsynced writes",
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
        "three nodes, a flight, a change of master, a crash that may lose unsynced writes",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 1, "crashes": 1},
        lazy_disk=True,
        claiming=(3,),
        crashing=(2,),
    ),
    Scope(
        "windows",
        "three nodes, two flights, two changes of master, a crash, logs are transferred one entry at a time",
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
        "three nodes, two flights, a crash, two changes of master; every entry is compacted into a snapshot",
        nodes=3,
        submissions=(_A, _C),
        budgets={"submits": 2, "claims": 2, "crashes": 1, "beats": 2},
        claiming=(2, 3),
        crashing=(3,),
        prompt=PROMPT_CLAIMS,
        has_snapshots=True,
    ),
    Scope(
        "disks",
        "three nodes, a flight, two crashes after which a disk may be wiped or rolled back, a change of master",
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
        "three nodes, a flight, a clone temporarily replaces a node, two changes of master",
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
        "two nodes, a flight from each, two crashes after which a disk may be wiped or rolled back",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "claims": 2, "crashes": 2, "disks": 2},
        claiming=(1, 2),
        crashing=(1, 2),
        disks=("wiped", "reverted"),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "backup",
        "two nodes are absent for VM snapshots, a flight, two crashes after which a disk is untrusted, two elections",
        nodes=2,
        submissions=(_A,),
        budgets={"submits": 1, "claims": 2, "crashes": 2},
        claiming=(1, 2),
        crashing=(1, 2),
        absent=(2, 1),
        kind="snapshot",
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
        "like handover, and another node claims mastership",
        nodes=3,
        submissions=(_A, _B),
        budgets={"submits": 2, "moves": 1, "claims": 1},
        claiming=(3,),
        moves_to=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "pair",
        "two nodes, the master gives up its vote for an absence and returns, two flights, a change of master",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "leaves": 1, "ends": 1, "claims": 1, "silences": 1},
        claiming=(1, 2),
        leaving=(1,),
        silent=(2,),
        planned_floor=1,
        lost=_ABSENCE,
    ),
    Scope(
        "pair-waits",
        "like pair, but the master keeps its vote",
        nodes=2,
        submissions=(_A, _B),
        budgets={"submits": 2, "leaves": 1, "ends": 1, "claims": 1, "silences": 1},
        claiming=(1, 2),
        leaving=(1,),
        silent=(2,),
        lost=_ABSENCE,
    ),
    Scope(
        "stand-in",
        "two nodes, both announce an absence, one returns, a 2pc and a 3pc transaction",
        nodes=2,
        submissions=(ScopeSubmission(1, b"a", Mode.TWO_PHASE), ScopeSubmission(2, b"b", Mode.THREE_PHASE)),
        budgets={"submits": 2, "leaves": 2, "ends": 1},
        leaving=(1, 2),
        planned_floor=1,
        prompt=PROMPT_ABSENCES,
    ),
    Scope(
        "evacuation",
        "three nodes, all announce an absence and keep their votes, a 2pc transaction, a change of master",
        nodes=3,
        submissions=(ScopeSubmission(1, b"a", Mode.TWO_PHASE),),
        budgets={"submits": 1, "leaves": 3, "claims": 1},
        claiming=(2,),
        leaving=(1, 2, 3),
        prompt=PROMPT_ABSENCES | {messages.Start, messages.Stored},
        lost=LOST | {messages.Committed},
    ),
    Scope(
        "platform",
        "three nodes, a platform copies two and freezes the master, one returns",
        nodes=3,
        budgets={"leaves": 3, "ends": 1},
        leaving=(1, 2, 3),
        copied=(2, 3),
        prompt=PROMPT_ABSENCES | {messages.Start, messages.Stored},
        lost=LOST | {messages.Committed},
    ),
    Scope(
        "votes",
        "three nodes, two are absent without votes, one returns and so does the other's vote, a flight, an election",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "ends": 1, "claims": 1},
        claiming=(2, 3),
        absent=(2, 3),
        planned_floor=1,
        prompt=PROMPT_ABSENCES,
        lost=LOST | {messages.Committed},
    ),
    Scope(
        "votes-four",
        "four nodes, two are absent, one returns, the other's returned vote enlarges the majority, an election",
        nodes=4,
        budgets={"ends": 1, "claims": 1},
        claiming=(2, 4),
        absent=(4, 3),
        planned_floor=1,
        prompt=PROMPT_ABSENCES | {messages.Start, messages.Stored, messages.QuorumCheck},
        lost=LOST | {messages.Committed},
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
        "four nodes, node 1 is cut off from 2 and 3, silent members lose their votes, two changes of master",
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
        "three nodes, a 2pc transaction with a short timeout, a 3pc transaction, a rejected transaction",
        nodes=3,
        submissions=_VOTED,
        budgets={"submits": 3, "silences": 1},
        silent=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "voted-claim",
        "like voted, with a change of master",
        nodes=3,
        submissions=_VOTED,
        budgets={"submits": 3, "silences": 1, "claims": 1},
        claiming=(3,),
        silent=(2,),
        prompt=PROMPT_LOG,
    ),
    Scope(
        "frozen",
        "three nodes, a flight, a long pause of the master, a change of master during the pause",
        nodes=3,
        submissions=(_A,),
        budgets={"submits": 1, "freezes": 1, "claims": 1},
        claiming=(2,),
        frozen=(1,),
        prompt=PROMPT_LOG,
    ),
)
