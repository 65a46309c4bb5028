"""``vbcast user``."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

import click

from txvbcast.cli.accounts import Accounts, name_argument
from txvbcast.cli.session import CommandSession, node_command, printable, text_argument, to_ms
from txvbcast.cli.submit import timeout_option


@click.group(short_help="Who may use the cluster, and how they show who they are.")
def user() -> None:
    """Who may use the cluster, and how they show who they are.

    A user has roles, which vbcast role shows. A certificate with the name of a user needs nothing else: vbcast cert
    add-client issues one. Users may also have a password, and tokens for programs.
    """


@user.command(name="list")
@timeout_option
@node_command
def list_users(session: CommandSession, timeout: float) -> None:
    """List the users, with their roles and tokens."""
    _USERS.list(session, ("name", "roles", "password", "tokens"), _row, timeout)


@user.command()
@name_argument
@click.option("--role", "roles", metavar="ROLE", multiple=True, help="A role to begin with, or several.")
@click.option("--password", "with_password", is_flag=True, help="Ask for a password, or read it from stdin.")
@timeout_option
@node_command
def add(session: CommandSession, name: str, roles: tuple[str, ...], with_password: bool, timeout: float) -> None:
    """Add a user.

    Without --password, a user needs a certificate (vbcast cert add-client) or a token (vbcast user token).
    """
    body = {
        "name": text_argument(name, "name"),
        "roles": [text_argument(role, "role") for role in roles],
        "password": read_password() if with_password else "",
    }
    _USERS.add(session, body, timeout)


@user.command()
@name_argument
@timeout_option
@node_command
def remove(session: CommandSession, name: str, timeout: float) -> None:
    """Remove a user, with all tokens."""
    _USERS.remove(session, name, timeout)


@user.command()
@name_argument
@click.argument("roles", metavar="ROLE...", nargs=-1, required=True)
@timeout_option
@node_command
def grant(session: CommandSession, name: str, roles: tuple[str, ...], timeout: float) -> None:
    """Give a user roles."""
    _USERS.change(session, name, {"grant": [text_argument(role, "role") for role in roles]}, timeout)


@user.command()
@name_argument
@click.argument("roles", metavar="ROLE...", nargs=-1, required=True)
@timeout_option
@node_command
def revoke(session: CommandSession, name: str, roles: tuple[str, ...], timeout: float) -> None:
    """Take roles from a user. Watches that they have allowed end at once."""
    _USERS.change(session, name, {"revoke": [text_argument(role, "role") for role in roles]}, timeout)


@user.command()
@name_argument
@click.option("--none", "without", is_flag=True, help="Have no password log this user in any more.")
@click.option("--own", is_flag=True, help="You are this user: ask for the present password first.")
@timeout_option
@node_command
def password(session: CommandSession, name: str, without: bool, own: bool, timeout: float) -> None:
    """Set a user's password, which is asked for at the terminal, or else read from stdin.

    With --own this needs no right. The present password is asked for first; on stdin it is the first line.
    """
    api = session.api.logged_in(text_argument(name, "name"), read_present_password()) if own else None
    _USERS.change(session, name, {"password": "" if without else read_password()}, timeout, api)


@user.command()
@name_argument
@click.option("--note", default="", metavar="TEXT", help="What it is for; vbcast user list shows it.")
@click.option("--remove", "token_id", metavar="ID", help="Remove a token instead; vbcast user list shows its ID.")
@timeout_option
@node_command
def token(session: CommandSession, name: str, note: str, token_id: str | None, timeout: float) -> None:
    """Make a token, with which a program shows that it is this user, and print it.

    Nobody can be told it again: the cluster keeps only a hash.
    """
    query = {"timeout_ms": to_ms(timeout)}
    if token_id is not None:
        answer = session.api.send("DELETE", f"/v1/tokens/{quote(token_id, safe='')}", query, wait_s=timeout)
        session.emit(answer.to_json(), f"token {printable(token_id)} is removed")
        return
    body = {"user": text_argument(name, "name"), "note": text_argument(note, "note")}
    answer = session.api.send("POST", "/v1/tokens", query, body, timeout)
    session.emit(answer.to_json(), answer.field("token", str))


def read_password() -> str:
    """A new password from the terminal, where it is asked for twice, or the next line of stdin.

    :raises click.UsageError: it is empty, or no text.
    """
    return _read("Password", confirmed=True)


def read_present_password() -> str:
    """One that is known already; errors are as for :func:`read_password`."""
    return _read("Present password", confirmed=False)


def _read(prompt: str, confirmed: bool) -> str:
    if sys.stdin is None:
        raise click.UsageError("the password is to come from stdin, which is closed")
    if sys.stdin.isatty():
        given: str = click.prompt(prompt, hide_input=True, confirmation_prompt=confirmed, err=True)
        return given
    try:
        text = sys.stdin.buffer.readline().decode().rstrip("\r\n")
    except UnicodeDecodeError:
        raise click.UsageError("the password on stdin is not UTF-8") from None
    if not text:
        raise click.UsageError("the password on stdin is empty")
    return text


def _row(document: Mapping[str, Any]) -> tuple[object, ...]:
    return document.get("name"), _roles(document), "yes" if document.get("has_password") else "no", _tokens(document)


def _roles(document: Mapping[str, Any]) -> str:
    return ", ".join(map(str, document.get("roles", ())))


def _tokens(document: Mapping[str, Any]) -> str:
    tokens = document.get("tokens", ())
    return ", ".join(f"{each['id']} ({each['note']})" if each.get("note") else str(each["id"]) for each in tokens)


_USERS: Final = Accounts("user", lambda document: f"has the roles: {_roles(document) or 'none'}")
