"""Signals between the components of a replica, routed by :class:`~txvbcast.core.replica.Replica`."""

from __future__ import annotations

from typing import Union

import msgspec

from txvbcast.wire.messages import HandoverWhy, Standing, StandingEntry


class ClaimWon(msgspec.Struct, frozen=True):
    """The candidate has durably adopted the best log under ``epoch``, and may start its term."""

    epoch: int


class TermBegun(msgspec.Struct, frozen=True):
    """This node is the master of ``epoch`` and may order flights."""

    epoch: int


class TermOpened(msgspec.Struct, frozen=True):
    """A majority has stored the log of ``epoch``, so the master may order standing changes and serve reads."""

    epoch: int


class TermContinues(msgspec.Struct, frozen=True):
    """The master may resume ordering."""


class TermEnded(msgspec.Struct, frozen=True):
    """This node is no longer the master."""

    reason: str


class HandedOver(msgspec.Struct, frozen=True):
    """The promise to the successor is durable, and HANDOFF has been sent."""

    to: int
    why: HandoverWhy


class Advanced(msgspec.Struct, frozen=True):
    """The commit watermark or the fully replicated watermark has risen."""


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """A snapshot has replaced the log. It may cover or fence outstanding flights."""


class MembersChanged(msgspec.Struct, frozen=True):
    """The list of members, or a member's address, has changed."""


class IncarnationKept(msgspec.Struct, frozen=True):
    """The incarnation that the log assigned to this node's disk is durable."""

    incarnation: int


class OwnStandingChanged(msgspec.Struct, frozen=True):
    """This node's own state machine has entered ``state``."""

    state: str


class PeerChanged(msgspec.Struct, frozen=True):
    """A member's standing has changed. If a log entry caused the change, ``entry`` and ``seq`` identify it."""

    node_id: int
    standing: Standing
    entry: StandingEntry | None
    seq: int = 0


Signal = Union[
    ClaimWon, TermBegun, TermOpened, TermContinues, TermEnded, HandedOver, Advanced, SnapshotInstalled,
    MembersChanged, IncarnationKept,
    OwnStandingChanged, PeerChanged,
]  # fmt: skip
