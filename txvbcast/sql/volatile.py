"""Find the defaults and triggers that use a clock, a sequence or random numbers, and so differ between nodes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from txvbcast.sql.schema import Table
from txvbcast.sql.session import Session

#: Strings, quoted names and comments. Only MariaDB has escapes with a backslash, and comments with a hash sign.
_TEXT: Final = re.compile(r"""(?:'[^']*')+|"[^"]*"|`[^`]*`|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_MARIADB_TEXT: Final = re.compile(rf"""(?:'(?:[^'\\]|\\.)*')+|"(?:[^"\\]|\\.)*"|#[^\n]*|{_TEXT.pattern}""", re.DOTALL)
#: The strings that can mean the current time.
_TIME_WORDS: Final = ("now", "subsec", "subsecond")
#: The table of an INSERT, which looks like a call if a column list follows.
_TARGET: Final = re.compile(r"\binto\s+[\w.]+", re.IGNORECASE)
_VOLATILE: Final = re.compile(
    r"""
      ^(?:identity|autoinc|moddatetime)$  # PostgreSQL's identity columns, and its trigger functions in C
    | (?<![.\w])(?:(?:current|utc)_(?:date|time|timestamp)|localtime(?:stamp)?|auto_?increment|next\s+value\s+for)\b
    | \b(?:nextval|currval|lastval|now|curdate|curtime|sysdate|timeofday|(?:clock|statement|transaction)_timestamp
          |rand|sys_guid|utc_\w+|\w*random\w*|\w*uuid\w*)(?=\s*\()
    # These read the clock only if they are given no time.
    | \b(?:date|time|datetime|julianday|unixepoch|unix_timestamp)(?=\s*\(\s*(?:\)|'subsec))
    | \bstrftime(?=\s*\(\s*''\s*(?:\)|,\s*'subsec))
    | (?!^)'now'  # a default that is only this string is a constant
    """,
    re.IGNORECASE | re.VERBOSE,
)


def volatile_source(dialect: str, sql: str) -> str:
    """Return the first clock, sequence or random function in a default or a trigger's body, or an empty string."""
    code = (_MARIADB_TEXT if dialect == "mariadb" else _TEXT).sub(_blank, sql)
    found = _VOLATILE.search(_TARGET.sub("", code))
    return " ".join(found[0].split()) if found else ""


def _blank(text: re.Match[str]) -> str:
    if text[0][0] not in "'\"":
        return " "
    content = text[0][1:-1]
    return f"'{content}'" if content.lower() in _TIME_WORDS else "''"


def describe_volatile(session: Session, tables: Sequence[Table]) -> str:
    """Return a warning that names the volatile triggers and defaults of these tables, or an empty string."""
    triggers = [
        f"trigger {name!r} of table {table.name!r} ({source})"
        for table in tables
        for name, body in sorted(session.triggers(table.name))
        if (source := volatile_source(session.dialect, body))
    ]
    defaults = [
        f"the default of column {column.name!r} of table {table.name!r} ({source})"
        for table in tables
        for column in table.columns
        if (source := volatile_source(session.dialect, column.default))
    ]
    remedies = []
    if triggers:
        remedies.append(f"drop or rewrite {', '.join(triggers)}")
    if defaults:
        remedies.append(f"let apply() always set a value in place of {', '.join(defaults)}")
    if not remedies:
        return ""
    return "; ".join(["values from a clock, a sequence or random numbers will differ between nodes", *remedies])
