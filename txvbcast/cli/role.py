"""``vbcast role``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

import click

from txvbcast.cli.accounts import Accounts, name_argument
from txvbcast.cli.session import CommandSession, node_command, text_argument
from txvbcast.cli.submit import timeout_option

Command = TypeVar("Command", bound=Callable[..., Any])

#: What the roles allow that are always there.
_BUILT_IN: Final = {
    "read": "read all keys",
    "write": "read and write all keys",
    "operate": "announce absences, move the master, make backups",
    "admin": "everything; only this one allows to change members, users and roles",
}


def _keys(command: Command) -> Command:
    """Add what says which keys are meant: an argument for a single one, or an option."""
    prefix = click.option("--prefix", metavar="PREFIX", help="All keys that start with this; '' for all there are.")
    return click.argument("key", metavar="[KEY]", required=False)(prefix(command))


@click.group(short_help="What users may do.")
def role() -> None:
    """What users may do.

    The roles read, write, operate and admin are always there, and hold for all keys. Others allow something for some
    keys. vbcast user grant gives a role to a user.
    """


@role.command(name="list")
@timeout_option
@node_command
def list_roles(session: CommandSession, timeout: float) -> None:
    """List the roles, and what each allows."""
    _ROLES.list(session, ("name", "allows"), lambda each: (each.get("name"), _allows(each)), timeout)


@role.command()
@name_argument
@timeout_option
@node_command
def add(session: CommandSession, name: str, timeout: float) -> None:
    """Add a role, which allows nothing yet."""
    _ROLES.add(session, {"name": text_argument(name, "name")}, timeout)


@role.command()
@name_argument
@timeout_option
@node_command
def remove(session: CommandSession, name: str, timeout: float) -> None:
    """Remove a role, also from its users."""
    _ROLES.remove(session, name, timeout)


@role.command()
@name_argument
@click.argument("right", type=click.Choice(["read", "write"]))
@_keys
@timeout_option
@node_command
def allow(session: CommandSession, name: str, right: str, key: str | None, prefix: str | None, timeout: float) -> None:
    """Have a role allow to read, or to read and write, KEY, or all keys with --prefix."""
    _ROLES.change(session, name, {"allow": [{"right": right, **_span(key, prefix)}]}, timeout)


@role.command()
@name_argument
@_keys
@timeout_option
@node_command
def forbid(session: CommandSession, name: str, key: str | None, prefix: str | None, timeout: float) -> None:
    """Have a role allow nothing any more for what it was given with just this KEY or --prefix."""
    _ROLES.change(session, name, {"forbid": [_span(key, prefix)]}, timeout)


def _span(key: str | None, prefix: str | None) -> Mapping[str, str]:
    if (key is None) == (prefix is None):
        raise click.UsageError("say which keys: give either KEY or --prefix")
    if key is not None:
        return {"key": text_argument(key, "key")}
    return {"prefix": text_argument(prefix or "", "prefix")}


def _allows(document: Mapping[str, Any]) -> str:
    if document.get("built_in"):
        return _BUILT_IN.get(str(document.get("name")), "")
    return "; ".join(f"{each.get('right')} {_told(each)}" for each in document.get("allows", ())) or "nothing"


def _told(span: Mapping[str, Any]) -> str:
    """Which keys these are, for people."""
    texts = {
        name.removesuffix("_b64"): f"{name} {text}" if "_b64" in name else repr(text) for name, text in span.items()
    }
    if "prefix" in texts:
        return "all keys" if span.get("prefix") == "" else f"keys that start with {texts['prefix']}"
    if "end" in texts:
        return f"keys from {texts['key']} on" + (f" to before {texts['end']}" if span.get("end") != "" else "")
    return texts.get("key", "")


_ROLES: Final = Accounts("role", lambda document: f"allows: {_allows(document)}")
