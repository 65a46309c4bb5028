"""TLS credentials for ``vbcast``, from ``--ca``, ``--cert`` and ``--key`` or from the environment.

Option values are copied into the environment, so that child processes inherit them.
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
#: There is no option for the token, because every user of a machine can read command lines.
_TOKEN: Final = "VBCAST_TOKEN"

_OPTIONS: Final = (
    ("--key", _KEY, f"Private key of your certificate. Default: ${_KEY}, or NAME-key.pem next to NAME.pem."),
    ("--cert", _CERT, f"Your certificate, such as admin.pem. Default: ${_CERT}. To use a token, set ${_TOKEN}."),
    ("--ca", _CA, f"The cluster's CA certificate, for HTTPS. Default: ${_CA}, or ca.pem next to your certificate."),
)

Command = TypeVar("Command", bound=Callable[..., Any])


def credential_options(command: Command, hidden: bool) -> Command:
    """Add ``--ca``, ``--cert`` and ``--key`` to a command. Their values are not passed to its function.

    :param hidden: accept the options, but omit them from the command's help.
    """
    for option, variable, text in _OPTIONS:

        def export(
            context: click.Context, parameter: click.Parameter, value: str | None, target: str = variable
        ) -> None:
            if value is not None:
                os.environ[target] = value

        name = f"tls_{option.removeprefix('--')}"  # a command may have an argument KEY
        add = click.option(option, name, metavar="FILE", help=text, hidden=hidden, expose_value=False, callback=export)
        command = add(command)
    return command


def given_credentials() -> ClientCredentials | None:
    """Return the credentials from the options or the environment, or None if there are none.

    :raises CommandError: if the credentials are unusable.
    """
    ca, cert, key, token = (os.environ.get(name) or None for name in (_CA, _CERT, _KEY, _TOKEN))
    if ca is None and cert is None and key is None and token is None:
        return None
    from txvbcast.security.client_credentials import (
        ClientCredentials,  # imported late: slow to load, and often not needed
    )

    try:
        return ClientCredentials(ca, cert, key, token or "")
    except ConfigError as error:
        raise CommandError(
            "bad-request", f"{error} (--ca, --cert, --key, ${_CA}, ${_CERT}, ${_KEY}, ${_TOKEN})"
        ) from error
