"""Descriptions of the replicated tables, and digests of their rows."""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Literal

import attrs

from txvbcast.errors import StoreError
from txvbcast.interfaces import NO_ROWS

#: The digest of tables that have no rows, whatever their columns.
EMPTY: Final = NO_ROWS

#: Column names by table name.
Layout = dict[str, list[str]]
#: A group of types that store a literal alike. ``text`` keeps any string, and ``number`` may round it.
Family = Literal["text", "number", "composite", "other"]


@attrs.frozen
class Column:
    """A stored column. Generated columns are never described, because each database computes them."""

    name: str
    type: str


@attrs.frozen
class Input:
    """A column as a statement can set it. The values are those of :meth:`txvbcast.sql.writes.Write.values`.

    :ivar default: the SQL that gives the column a value if a statement does not.
    :ivar counter: the name of the feature that numbers the rows in which the column gets one of ``counted_values``.
    :ivar clock_values: the values that the column replaces with the current time.
    :ivar on_update: the clause that sets the column to the current time in each update that omits it.
    :ivar is_watched: whether a ``CHECK`` constraint or a generated column reads the time that ``on_update`` gives.
    """

    name: str
    default: str = ""
    counter: str = ""
    counted_values: tuple[str, ...] = ()
    clock_values: tuple[str, ...] = ()
    on_update: str = ""
    family: Family = "other"
    is_watched: bool = False


def _by_name(columns: Iterable[Column]) -> tuple[Column, ...]:
    return tuple(sorted(columns, key=lambda column: column.name))


@attrs.frozen
class Table:
    """A replicated table, with its columns in the order of their names."""

    name: str
    columns: tuple[Column, ...] = attrs.field(converter=_by_name)

    @property
    def names(self) -> list[str]:
        """The names of the columns."""
        return [column.name for column in self.columns]

    def only(self, names: Iterable[str]) -> Table:
        """Return this table without the columns that are not in ``names``."""
        wanted = set(names)
        return Table(self.name, [column for column in self.columns if column.name in wanted])

    def with_row_id(self, name: str) -> Table:
        """Return this table with SQLite's undeclared ``rowid`` as the column ``name``, unless that is empty."""
        return Table(self.name, [*self.columns, Column(name, "INTEGER")]) if name else self


def layout_of(tables: Iterable[Table]) -> Layout:
    """Return the column names of each table."""
    return {table.name: table.names for table in tables}


def digest_of(sums: Mapping[Table, tuple[int, int]]) -> str:
    """Return 16 hexadecimal digits, or :data:`EMPTY`, given each table's row count and sum of row hashes."""
    filled = sorted([table.name, table.names, *total] for table, total in sums.items() if total[0])
    return _hash(filled) if filled else EMPTY


def signature_of(dialect: str, tables: Sequence[Table]) -> str:
    """Return a string that is equal for two databases exactly if their digests can be compared."""
    return f"{dialect}/1/" + _hash(sorted([each.name, [[c.name, c.type] for c in each.columns]] for each in tables))


def unsupported(table: str, problem: str, remedy: str = "remove it from 'tables'") -> StoreError:
    """Return the error for a table that cannot be replicated."""
    return StoreError(f"table {table!r} {problem}; {remedy}")


def missing(table: str) -> StoreError:
    """Return the error for a table that the database lacks."""
    remedy = "create it before the node starts, check the database in 'url', or give its exact name without a schema"
    return unsupported(table, "does not exist", remedy)


def check_foreign_keys(tables: Sequence[str], references: Iterable[tuple[str, str]]) -> None:
    """Reject a foreign key between a replicated table and another, given as pairs of child and parent."""
    for child, parent in references:
        if (child in tables) != (parent in tables):
            raise unsupported(
                child,
                f"has a foreign key to {parent!r}, but only one of them is replicated, so nodes could disagree on it",
                f"add {parent if child in tables else child!r} to 'tables', or drop the foreign key",
            )


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
