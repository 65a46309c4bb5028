"""The options of a copy run."""

import enum
from random import Random

import attrs


class Difference(enum.Enum):
    """The databases that get a stray row, each its own."""

    NONE = "none"
    ONE = "one"
    TWO = "two"
    ALL = "all"


class Omission(enum.Enum):
    """The way in which configurations omit the resource manager."""

    NONE = "none"
    FROM_THE_START = "one node, from the start"
    LATER = "one node, after a restart"
    EVERYWHERE = "all nodes, one after another"


class NewDisk(enum.Enum):
    """An occasion for which a node needs a copy of the database."""

    KEPT = "kept"  # a member loses its data directory, but not its database
    EMPTIED = "emptied"  # it loses both
    JOINED = "joined"


class Occasion(enum.Enum):
    """The moment at which the first database gets its stray row."""

    ANY = "any"
    BACKUP = "just before its backup"
    NEW_DISK = "just before a new disk"


@attrs.frozen
class CopyOptions:
    """The parameters of a copy run, in addition to those of every run.

    :ivar new_disks: the new data directories, in their order.
    :ivar check_every_s: the mean time between two corruption checks.
    :ivar outage_every_s: the mean time between two outages or hangs of a database.
    :ivar during_outage: whether the stray rows appear only when a member loses its data directory, while so many are
        down that the intact databases are no majority.
    :ivar occasion: ignored with ``during_outage``.
    """

    difference: Difference = Difference.ONE
    omission: Omission = Omission.NONE
    new_disks: tuple[NewDisk, ...] = (NewDisk.KEPT,)
    check_every_s: float = 2.0
    outage_every_s: float = 10.0
    group_commit: bool = False
    during_outage: bool = False
    occasion: Occasion = Occasion.ANY

    @classmethod
    def draw(cls, random: Random) -> CopyOptions:
        """Draw random options."""
        difference = random.choices(list(Difference), [2, 6, 1, 1])[0]
        return cls(
            difference=difference,
            omission=random.choices(list(Omission), [1 if difference is Difference.NONE else 20, 1, 2, 1])[0],
            new_disks=tuple(random.choices(list(NewDisk), [2, 1, 1], k=random.choice([1, 2, 2, 3]))),
            check_every_s=random.choice([1.5, 1.5, 4.0]),
            outage_every_s=random.choice([5.0, 20.0]),
            group_commit=random.random() < 0.4,
            during_outage=random.random() < 0.3,
            occasion=random.choice(list(Occasion)),
        )
