"""Credentials for ``vbcast``, from ``--ca``, ``--cert``, ``--key`` and ``--user`` or from the environment.

Option values are copied into the environment, so that child processes inherit them.
"""

import os
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.terminal import Terminal

if TYPE_CHECKING:
    from txvbcast.security.client_credentials import ClientCredentials

_CA: Final = "VBCAST_CA"
_CERT: Final = "VBCAST_CERT"
_KEY: Final = "VBCAST_KEY"
#: There is no option for the token, because every user of a machine can read command lines.
_TOKEN: Final = "VBCAST_TOKEN"
_USER: Final = "VBCAST_USER"
_PASSWORD: Final = "VBCAST_PASSWORD"

_OPTIONS: Final = (
    ("--user", _USER, f"Log in with a password, from ${_PASSWORD} or a prompt; needs --ca. Default: ${_USER}."),
    ("--key", _KEY, f"Private key of your certificate. Default: ${_KEY}, or NAME-key.pem next to NAME.pem."),
    ("--cert", _CERT, f"Your certificate, such as admin.pem. Default: ${_CERT}. To use a token, set ${_TOKEN}."),
    ("--ca", _CA, f"The cluster's CA certificate, for HTTPS. Default: ${_CA}, or ca.pem next to your certificate."),
)


def credential_options[Command: Callable[..., Any]](command: Command, hidden: bool) -> Command:
    """Add ``--ca``, ``--cert``, ``--key`` and ``--user`` to a command. Their values are not passed to its function.

    :param hidden: accept the options, but omit them from the command's help.
    """
    for option, variable, text in _OPTIONS:

        def export(
            context: click.Context, parameter: click.Parameter, value: str | None, target: str = variable
        ) -> None:
            if value is not None:
                os.environ[target] = value

        name = f"tls_{option.removeprefix('--')}"  # a command may have an argument KEY
        metavar = "NAME" if variable == _USER else "FILE"
        add = click.option(option, name, metavar=metavar, help=text, hidden=hidden, expose_value=False, callback=export)
        command = add(command)
    return command


def given_credentials() -> ClientCredentials | None:
    """Return the credentials from the options or the environment, or None if there are none.

    :raises CommandError: if the credentials are unusable.
    """
    ca, cert, key, token = (os.environ.get(name) or None for name in (_CA, _CERT, _KEY, _TOKEN))
    if ca is None and cert is None and key is None and token is None:
        return None
    from txvbcast.errors import ConfigError  # imported late: these are slow to load, and often not needed
    from txvbcast.security.client_credentials import ClientCredentials

    try:
        credentials = ClientCredentials(ca, cert, key, token or "")
        credentials.context  # noqa: B018 - report unreadable files now, and not as an unreachable node
        return credentials
    except ConfigError as error:
        raise CommandError(
            "bad-request", f"{error} (--ca, --cert, --key, ${_CA}, ${_CERT}, ${_KEY}, ${_TOKEN})"
        ) from error


def has_login() -> bool:
    """Return whether the command authenticates with a user name and password. This never prompts."""
    return bool(os.environ.get(_USER))


def given_login() -> tuple[str, str] | None:
    """Return the name and the password to log in with, or None if no user was given.

    As with etcdctl, the password may follow the name after a colon. If it is not given, the user is prompted.

    :raises CommandError: if there is neither a password nor a terminal.
    """
    given = os.environ.get(_USER)
    if not given:
        return None
    name, _, password = given.partition(":")
    password = password or os.environ.get(_PASSWORD, "")
    if not password:
        with closing(Terminal()) as terminal:
            if not terminal.exists:
                raise CommandError("bad-request", f"cannot prompt for the password of {name!r}: set ${_PASSWORD}")
        password = click.prompt("Password", hide_input=True, err=True)
    return name, password
