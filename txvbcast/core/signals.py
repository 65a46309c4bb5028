"""What one part of a replica tells the others; routed by :class:`~txvbcast.core.replica.Replica`."""

from __future__ import annotations

from typing import Union

import msgspec

from txvbcast.wire.messages import HandoverWhy, Standing, StandingEntry


class ClaimWon(msgspec.Struct, frozen=True):
    """The candidate's log is the best one and durable under ``epoch``: it may start."""

    epoch: int


class TermBegun(msgspec.Struct, frozen=True):
    """This node is the master of ``epoch`` and may order flights."""

    epoch: int


class TermOpened(msgspec.Struct, frozen=True):
    """A majority holds the log of ``epoch``: standings may be ordered, reads answered."""

    epoch: int


class TermContinues(msgspec.Struct, frozen=True):
    """Nothing keeps this master from ordering any longer."""


class TermEnded(msgspec.Struct, frozen=True):
    """This node is master no more."""

    reason: str


class HandedOver(msgspec.Struct, frozen=True):
    """The successor's promise is durable and HANDOFF is on its way."""

    to: int
    why: HandoverWhy


class Advanced(msgspec.Struct, frozen=True):
    """``committed`` or ``everywhere`` rose."""


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """The log goes on from a state: what is under way may be in it, or dead by it."""


class MembersChanged(msgspec.Struct, frozen=True):
    """Others belong to the cluster than before, or elsewhere."""


class IncarnationKept(msgspec.Struct, frozen=True):
    """The disk has the incarnation that the log gives it."""

    incarnation: int


class OwnStandingChanged(msgspec.Struct, frozen=True):
    """This node's own life went on to another state."""

    state: str


class PeerChanged(msgspec.Struct, frozen=True):
    """A member is seen in another standing than before; ``entry``, at ``seq``, when the log said so."""

    node_id: int
    standing: Standing
    entry: StandingEntry | None
    seq: int = 0


Signal = Union[
    ClaimWon, TermBegun, TermOpened, TermContinues, TermEnded, HandedOver, Advanced, SnapshotInstalled,
    MembersChanged, IncarnationKept,
    OwnStandingChanged, PeerChanged,
]  # fmt: skip
