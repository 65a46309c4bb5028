"""``vbcast cert revoke`` and ``vbcast cert revoked``."""

import re
from contextlib import suppress
from pathlib import Path

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.hosts.host import refusing
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import CommandSession, node_command, text_argument, to_ms
from txvbcast.cli.submit import timeout_option
from txvbcast.runtime.text import printable
from txvbcast.security.credentials import is_authority, subject_of
from txvbcast.security.expiry import new_key_advice
from txvbcast.security.files import read_certificates
from txvbcast.security.identity import NodeIdentity, principal_of
from txvbcast.security.signing_requests import key_id
from txvbcast.wire.status import NodeStatus
from txvbcast.wire.users import KEY_ID_PATTERN, NOTE_CHARS_MAX


@click.command(short_help="Revoke a certificate's key for good.")
@click.argument("target", metavar="FILE|KEY_ID")
@click.option("--note", default="", metavar="TEXT", help="Shown by vbcast cert revoked. Default: the owner in FILE.")
@click.option("--dry-run", is_flag=True, help="Only show whose key it is, and whether the quorum would be lost.")
@timeout_option
@node_command
@refusing()
def revoke(session: CommandSession, target: str, note: str, dry_run: bool, timeout: float) -> None:
    """Revoke the key of the certificate in FILE, or the key with an ID from vbcast cert show or the log.

    The nodes close the connections that use the key, and reject every certificate for it from then on. This cannot be
    undone. Give the owner a new key with vbcast cert renew --new-key.

    A member whose key is revoked is cut off from the cluster. To avoid that, note its key ID and replace the key first.
    """
    owner, named = "", None
    if not re.search(KEY_ID_PATTERN, target):
        target, owner, named = _read(session, Path(target))
    key, query = target.lower(), {"timeout_ms": to_ms(timeout)}
    body = {"key_id": key, "note": text_argument(note, "note") or owner}
    member, loses_quorum = None, False
    with suppress(*(() if dry_run else (CommandError,))):  # the warning must not prevent an urgent revocation
        member, loses_quorum = _warn(complete(session.nodes.get("/v1/status").to_json()), key, named, dry_run)
    effect = {"member": member, "loses_quorum": loses_quorum}
    text = printable(f"key {key}{owner and f' of {owner}'}")
    if dry_run:
        session.nodes.get("/v1/revocations", query, timeout)  # this needs the same permission, and a quorum
        session.emit({**body, **effect, "dry_run": True}, f"{text} would be revoked; nothing was changed")
    else:
        response = session.nodes.send("POST", "/v1/revocations", query, body, timeout)
        session.emit({**response.to_json(), **effect}, f"{text} revoked")


def _warn(status: NodeStatus, key: str, named: int | None, dry_run: bool) -> tuple[int | None, bool]:
    """Warn if a member uses the key. Return that member, and whether the quorum depends on it.

    :param named: the node that the key's certificate names. It is presumed to use the key if its key is unknown.
    """
    known = status["security"]["member_keys"] if status["security"] else []
    keys = {each["node_id"]: each["key_id"] for each in known}
    unknown = [each["node_id"] for each in status["members"] if each["node_id"] not in keys]
    member = next((each for each in keys if keys[each] == key), named if named in unknown else None)
    if member is None:
        if dry_run and unknown and named is None:
            nodes = ", ".join(f"node {each}" for each in unknown)
            click.echo(f"Warning: cannot tell whether this key is used by {nodes}", err=True)
        return None, False
    up = {each["node_id"] for each in status["members"] if each["linked"] and each["standing"] != "failed"}
    voters = set(status["quorum"]["voters"]) & (up | {status["node_id"]})
    loses_quorum = member in voters and len(voters) <= status["quorum"]["needed"]
    cost = " The cluster then has no quorum, and all writes stop." if loses_quorum else ""
    advice = f"To reconnect it, {new_key_advice(member)}."
    if dry_run:
        advice = f"To avoid that, run 'vbcast cert renew --new-key' on its host, and then 'vbcast cert revoke {key}'."
    click.echo(f"Warning: revoking this key cuts off node {member}, which uses it.{cost} {advice}", err=True)
    return member, loses_quorum


def _read(session: CommandSession, path: Path) -> tuple[str, str, int | None]:
    """Return a certificate's key ID, owner and node ID. It must not belong to another cluster or to a CA."""
    certificate = read_certificates(path)[0]
    try:
        owner = principal_of(certificate)
    except ValueError as error:
        if not is_authority(certificate):  # a client of etcd.client_ca
            return key_id(certificate.public_key()).hex(), subject_of(certificate)[:NOTE_CHARS_MAX], None
        raise click.UsageError(f"{path}: {error}; to replace a CA, see vbcast cert rotate --help") from error
    cluster_id = session.nodes.get("/v1/status").field("cluster_id", str)
    if owner.cluster_id not in (cluster_id, cluster_id.rpartition("/")[0]):  # a restored cluster adds its generation
        detail = f"{path} is the certificate of {owner}, but the node belongs to cluster {cluster_id}; check --node"
        raise CommandError("refused", detail, code=ExitCode.REFUSED)
    name = f"node {owner.node_id}" if isinstance(owner, NodeIdentity) else f"user {owner.name}"
    return key_id(certificate.public_key()).hex(), name, owner.node_id if isinstance(owner, NodeIdentity) else None


@click.command(short_help="List the revoked keys.")
@timeout_option
@node_command
def revoked(session: CommandSession, timeout: float) -> None:
    """List the keys that vbcast cert revoke has revoked."""
    response = session.nodes.get("/v1/revocations", {"timeout_ms": to_ms(timeout)}, timeout)
    if session.json:
        session.emit(response.to_json(), "")
        return
    rows = [(each["key_id"], each["note"]) for each in response.objects("revocations")]
    console().print(table(("key ID", "note"), rows))
