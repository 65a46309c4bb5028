"""Who must have granted before a candidate is master: pure functions over frozen values.

A majority of the voters is enough, each by the disk that the log names for it.  Where there is none, because too many
disks are new or in doubt, or because nothing was ever ordered, every member has to be there: then nothing is lost that
any of them holds.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs

from txvbcast.core.journal import Journal
from txvbcast.core.membership_table import NO_DISK, RESTORED, is_quorum, is_same_disk, needed
from txvbcast.wire.messages import NEW_DISK, DiskRow, Grant


@attrs.frozen
class Grantor:
    """A disk that has a say, as its node's Hello tells it.

    :ivar was: the disks whose log it goes on with and for whose promises it cannot vouch, separated by blanks.
    """

    disk_id: str
    was: str = ""
    level: int = 1


@attrs.frozen
class ElectionQuorum:
    """Who elects by one log.

    :ivar voters: none while the log is not founded; disks: those that it names, by member.
    :ivar is_empty: any disks may begin with this log: it is empty, or was restored from a backup.
    """

    voters: tuple[int, ...]
    disks: Mapping[int, str]
    is_empty: bool

    @classmethod
    def of_grant(cls, grant: Grant) -> ElectionQuorum:
        """By the granter's log."""
        return cls._of(grant.stored, grant.voters, grant.disks or ())

    @classmethod
    def of_log(cls, journal: Journal) -> ElectionQuorum:
        """By a node's own log."""
        return cls._of(journal.tail, journal.table.voters if journal.is_founded else (), journal.disks)

    @classmethod
    def _of(cls, tail: int, voters: tuple[int, ...], rows: Iterable[DiskRow]) -> ElectionQuorum:
        disks = {row.node_id: row.disk_id for row in rows}
        is_empty = tail == 0 or RESTORED in disks.values()
        return cls(() if is_empty else voters, disks, is_empty)

    @property
    def is_restored(self) -> bool:
        """Whether the log is from a backup, and has no members of its own yet."""
        return RESTORED in self.disks.values()

    @property
    def owners(self) -> frozenset[int]:
        """Members with a disk that may hold something that no other one does."""
        return frozenset(
            node_id for node_id, disk_id in self.disks.items() if disk_id != NO_DISK or node_id in self.voters
        )

    def speaks(self, node_id: int, voice: Grantor) -> bool:
        """Whether the disk's word is the member's."""
        return is_same_disk(self.disks.get(node_id, ""), voice.disk_id)

    def has_quorum(self, voices: Mapping[int, Grantor]) -> bool:
        """Whether these are enough by themselves."""
        return is_quorum(self.voters, [node_id for node_id, voice in voices.items() if self.speaks(node_id, voice)])

    def may_bootstrap(self, node_id: int, voice: Grantor) -> bool:
        """Whether the disk holds what the member's disk held, as far as anybody can know."""
        named = self.disks.get(node_id, "")
        return self.is_empty or any(is_same_disk(named, each) for each in (voice.disk_id, *voice.was.split()))

    def bootstrap_members(self, voices: Mapping[int, Grantor], members: frozenset[int]) -> frozenset[int]:
        """Those who can go on together without a quorum: all ``members``, or nobody."""
        if not members or not members <= voices.keys():
            return frozenset()
        if not all(self.may_bootstrap(node_id, voices[node_id]) for node_id in members):
            return frozenset()
        founding = [voices[node_id] for node_id in members]
        is_old = self.is_empty and not any(voice.disk_id.startswith(NEW_DISK) for voice in founding)
        return members if is_old or min(voice.level for voice in founding) > 1 else frozenset()

    # --- for people ------------------------------------------------------------------------

    def hindrance(self, voices: Mapping[int, Grantor], members: frozenset[int]) -> str:
        """Why those who are there cannot have a master; empty if they can."""
        if self.has_quorum(voices) or self.bootstrap_members(voices, members):
            return ""
        missing = sorted(members - voices.keys())
        old = [node_id for node_id in sorted(members & voices.keys()) if voices[node_id].level < 2]
        if self.is_empty:
            if missing:
                return f"a cluster begins when every member is there once: {_nodes(missing)} not there yet"
            return f"{_nodes(old)} running an older version of the program: start the same one everywhere"
        return self._why_no_quorum(voices, self._who_matters(voices, members), old)

    def _who_matters(self, voices: Mapping[int, Grantor], members: frozenset[int]) -> frozenset[int]:
        """Voters alone, if all that they need is to be there; whoever goes on without a quorum needs every member."""
        unheard = {node_id for node_id, voice in voices.items() if not self.speaks(node_id, voice)}
        return members if not self.voters or unheard.intersection(self.voters) else members.intersection(self.voters)

    def _why_no_quorum(self, voices: Mapping[int, Grantor], members: frozenset[int], old: list[int]) -> str:
        there, missing = sorted(members & voices.keys()), sorted(members - voices.keys())
        new = [each for each in there if not self.may_bootstrap(each, voices[each])]
        copied = [each for each in there if each not in new and not self.speaks(each, voices[each])]
        facts = [f"{_nodes(missing)} not there"] if missing else []
        facts += [f"{_nodes(new, 'has', 'have')} another disk"] if new else []
        facts += [f"{_nodes(copied, 'has', 'have')} a disk that is a copy or was set back"] if copied else []
        facts += (
            [f"{_nodes(old)} running an older version of the program"] if old and (new or copied or not missing) else []
        )
        count = f"{needed(self.voters)} of {len(self.voters)}" if self.voters else "all"
        verb = "is" if len(self.voters) == 1 else "are"
        return f"too few of the disks that the log names are there ({count} {verb} needed): {'; '.join(facts)}"


def _nodes(node_ids: list[int], one: str = "is", several: str = "are") -> str:
    names = ", ".join(map(str, node_ids))
    return f"node {names} {one}" if len(node_ids) == 1 else f"nodes {names} {several}"
