"""Parse a database URL, and load the dialect that it needs. No message repeats the URL, which may hold a password."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Final

from txvbcast.sql.session import Session

#: The dialect of each URL scheme. It is also the name of a module in this package, and of the extra with its driver.
_DIALECTS: Final = {"sqlite": "sqlite", "postgresql": "postgresql", "postgres": "postgresql", "mariadb": "mariadb"}


def session_factory(url: object) -> Callable[[], Session]:
    """Return a function that creates an unconnected session for ``url``.

    :raises ValueError: the URL is invalid, or its driver is not installed.
    """
    scheme, separator, rest = url.partition("://") if isinstance(url, str) else ("", "", "")
    if not separator or scheme not in _DIALECTS:
        raise ValueError("url must begin with sqlite:///, postgresql:// or mariadb://")
    dialect = _DIALECTS[scheme]
    # Otherwise a part of the password would be taken for the host or the database, and appear in error messages.
    if dialect != "sqlite" and "@" in rest and any(each in rest.rpartition("@")[0] for each in "@/?#"):
        raise ValueError("url is ambiguous; write @, /, ? and # within its parts as %40, %2F, %3F and %23")
    try:
        module = import_module(f"txvbcast.sql.{dialect}")
    except ImportError as error:
        raise ValueError(
            f"the driver for {dialect} cannot be imported ({error}); run: pip install 'txvbcast[{dialect}]'"
        ) from error
    factory: Callable[[], Session] = module.session_factory(url)
    return factory
