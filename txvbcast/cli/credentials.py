"""Whom ``vbcast`` believes, and what it shows of itself: ``--ca``, ``--cert``, ``--key``, or the environment.

What an option says goes into the environment, so that commands which this one starts know it, too.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.errors import ConfigError

if TYPE_CHECKING:
    from txvbcast.security.client_credentials import ClientCredentials

_CA: Final = "VBCAST_CA"
_CERT: Final = "VBCAST_CERT"
_KEY: Final = "VBCAST_KEY"
#: A token is never an argument: everybody on a machine can read those.
_TOKEN: Final = "VBCAST_TOKEN"

_OPTIONS: Final = (
    ("--key", _KEY, f"Its key. Default ${_KEY}, else NAME-key.pem beside NAME.pem."),
    ("--cert", _CERT, f"Your certificate, such as admin.pem. Default ${_CERT}; or set ${_TOKEN}."),
    ("--ca", _CA, f"The cluster's authority, for https. Default ${_CA}, else ca.pem beside your certificate."),
)

Command = TypeVar("Command", bound=Callable[..., Any])


def credential_options(command: Command, hidden: bool) -> Command:
    """Add ``--ca``, ``--cert`` and ``--key``; they are no arguments of the command.

    :param hidden: they work, and its help does not tell of them.
    """
    for option, variable, text in _OPTIONS:

        def keep(context: click.Context, parameter: click.Parameter, value: str | None, kept: str = variable) -> None:
            if value is not None:
                os.environ[kept] = value

        name = f"tls_{option.removeprefix('--')}"  # a command may have an argument KEY
        add = click.option(option, name, metavar="FILE", help=text, hidden=hidden, expose_value=False, callback=keep)
        command = add(command)
    return command


def given_credentials() -> ClientCredentials | None:
    """Those that the user has named; None: he has named none.

    :raises CommandError: they cannot be used.
    """
    ca, cert, key, token = (os.environ.get(name) or None for name in (_CA, _CERT, _KEY, _TOKEN))
    if ca is None and cert is None and key is None and token is None:
        return None
    from txvbcast.security.client_credentials import (
        ClientCredentials,  # takes a while to load, which others need not wait for
    )

    try:
        return ClientCredentials(ca, cert, key, token or "")
    except ConfigError as error:
        raise CommandError(
            "bad-request", f"{error} (--ca, --cert, --key, ${_CA}, ${_CERT}, ${_KEY}, ${_TOKEN})"
        ) from error
