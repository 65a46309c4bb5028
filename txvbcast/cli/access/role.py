"""``vbcast role``: manage roles and their permissions."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import click

from txvbcast.cli.access.accounts import Accounts, name_argument
from txvbcast.cli.session import CommandSession, node_command, text_argument
from txvbcast.cli.submit import timeout_option

#: A description of each built-in role's permissions.
_BUILT_IN: Final = {
    "read": "read all keys",
    "write": "read and write all keys",
    "operate": "announce absences, move the master, make backups",
    "admin": "everything; the only role that can change members, users and roles",
}


def _keys[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the KEY argument and the ``--prefix`` option, which select keys, to a command."""
    prefix = click.option("--prefix", metavar="PREFIX", help="All keys that start with PREFIX; '' for every key.")
    return click.argument("key", metavar="[KEY]", required=False)(prefix(command))


@click.group()
def role() -> None:
    """Manage roles and their permissions.

    The built-in roles read, write, operate and admin always exist and apply to all keys. Custom roles grant access to
    specific keys or prefixes, and permit actions and announcements. Assign a role to a user with vbcast user grant.
    """


@role.command(name="list")
@timeout_option
@node_command
def list_roles(session: CommandSession, timeout: float) -> None:
    """List the roles and their permissions."""
    _ROLES.list(session, ("name", "allows"), lambda each: (each.get("name"), _allows(each)), timeout)


@role.command()
@name_argument
@timeout_option
@node_command
def add(session: CommandSession, name: str, timeout: float) -> None:
    """Add a role with no permissions."""
    _ROLES.add(session, {"name": text_argument(name, "name")}, timeout)


@role.command()
@name_argument
@timeout_option
@node_command
def remove(session: CommandSession, name: str, timeout: float) -> None:
    """Remove a role, and revoke it from all users."""
    _ROLES.remove(session, name, timeout)


@role.command()
@name_argument
@click.argument("right", type=click.Choice(["read", "write", "run", "announce"]))
@_keys
@timeout_option
@node_command
def allow(session: CommandSession, name: str, right: str, key: str | None, prefix: str | None, timeout: float) -> None:
    """Grant a role access to KEY, or to all keys with --prefix.

    The write permission includes read. With run, KEY is the name of an action that the role may run. With announce,
    KEY is the id or name of a member whose absences the role may announce; omit it for all members.
    """
    if right == "announce":
        if prefix is not None:
            raise click.UsageError("specify one member after announce, or none for all members")
        member = "*" if key is None else text_argument(key, "member")
        _ROLES.change(session, name, {"allow_announce": [member]}, timeout)
        return
    if right == "run":
        if key is None or prefix is not None:
            raise click.UsageError("specify the name of one action after run")
        _ROLES.change(session, name, {"allow_actions": [text_argument(key, "name of the action")]}, timeout)
        return
    _ROLES.change(session, name, {"allow": [{"right": right, **_key_range(key, prefix)}]}, timeout)


@role.command()
@name_argument
@_keys
@click.option("--action", metavar="ACTION", help="Revoke the permission to run this action.")
@click.option(
    "--announce",
    metavar="[MEMBER]",
    is_flag=False,
    flag_value="*",
    help="Revoke the permission to announce for this member, or that for all members.",
)
@timeout_option
@node_command
def forbid(
    session: CommandSession,
    name: str,
    key: str | None,
    prefix: str | None,
    action: str | None,
    announce: str | None,
    timeout: float,
) -> None:
    """Revoke a role's permission for exactly this KEY, --prefix, --action or --announce."""
    if announce is not None:
        if (key, prefix, action) != (None, None, None):
            raise click.UsageError("cannot combine --announce with KEY, --prefix or --action")
        _ROLES.change(session, name, {"forbid_announce": [text_argument(announce, "member")]}, timeout)
        return
    if action is not None:
        if key is not None or prefix is not None:
            raise click.UsageError("specify only one of KEY, --prefix and --action")
        _ROLES.change(session, name, {"forbid_actions": [text_argument(action, "name of the action")]}, timeout)
        return
    _ROLES.change(session, name, {"forbid": [_key_range(key, prefix)]}, timeout)


def _key_range(key: str | None, prefix: str | None) -> Mapping[str, str]:
    if (key is None) == (prefix is None):
        raise click.UsageError("specify either KEY or --prefix")
    if key is not None:
        return {"key": text_argument(key, "key")}
    return {"prefix": text_argument(prefix or "", "prefix")}


def _allows(document: Mapping[str, Any]) -> str:
    if document.get("built_in"):
        return _BUILT_IN.get(str(document.get("name")), "")
    keys = [f"{each.get('right')} {_describe_range(each)}" for each in document.get("allows", ())]
    actions = [f"run {action}" for action in document.get("actions", ())]
    members = ["all members" if each == "*" else f"node {each}" for each in document.get("announce", ())]
    return "; ".join([*keys, *actions, *(f"announce for {each}" for each in members)]) or "nothing"


def _describe_range(key_range: Mapping[str, Any]) -> str:
    """Describe a key range in words."""
    texts = {
        name.removesuffix("_b64"): f"{name} {text}" if "_b64" in name else repr(text)
        for name, text in key_range.items()
    }
    if "prefix" in texts:
        return "all keys" if key_range.get("prefix") == "" else f"keys that start with {texts['prefix']}"
    if "end" in texts:
        return f"keys from {texts['key']} on" + (f" to before {texts['end']}" if key_range.get("end") != "" else "")
    return texts.get("key", "")


_ROLES: Final = Accounts("role", lambda document: f"allows: {_allows(document)}")
