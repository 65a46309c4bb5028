"""``vbcast cert revoke`` and ``vbcast cert revoked``."""

from __future__ import annotations

import re
from pathlib import Path

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.hosts.host import refusing
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import CommandSession, node_command, text_argument, to_ms
from txvbcast.cli.submit import timeout_option
from txvbcast.runtime.text import printable
from txvbcast.security.credentials import is_authority, subject_of
from txvbcast.security.files import read_certificates
from txvbcast.security.identity import NodeIdentity, principal_of
from txvbcast.security.signing_requests import key_id
from txvbcast.wire.users import KEY_ID_PATTERN, NOTE_CHARS_MAX


@click.command(short_help="Revoke a certificate's key for good.")
@click.argument("target", metavar="FILE|KEY_ID")
@click.option("--note", default="", metavar="TEXT", help="Shown by vbcast cert revoked. Default: the owner in FILE.")
@timeout_option
@node_command
@refusing()
def revoke(session: CommandSession, target: str, note: str, timeout: float) -> None:
    """Revoke the key of the certificate in FILE, or the key with an ID from vbcast cert show or the log.

    The nodes close the connections that use the key, and reject every certificate for it from then on. This cannot be
    undone. Give the owner a new key with vbcast cert renew --new-key.

    A member whose key is revoked is cut off from the cluster. To avoid that, note its key ID and replace the key first.
    """
    owner = ""
    if not re.search(KEY_ID_PATTERN, target):
        target, owner = _read(session, Path(target))
    body = {"key_id": target, "note": text_argument(note, "note") or owner}
    response = session.nodes.send("POST", "/v1/revocations", {"timeout_ms": to_ms(timeout)}, body, timeout)
    session.emit(response.to_json(), printable(f"key {target.lower()}{owner and f' of {owner}'} revoked"))


def _read(session: CommandSession, path: Path) -> tuple[str, str]:
    """Return the key ID and the owner of a certificate, which must not belong to another cluster or to a CA."""
    certificate = read_certificates(path)[0]
    try:
        owner = principal_of(certificate)
    except ValueError as error:
        if not is_authority(certificate):  # a client of etcd.client_ca
            return key_id(certificate.public_key()).hex(), subject_of(certificate)[:NOTE_CHARS_MAX]
        raise click.UsageError(f"{path}: {error}; to replace a CA, see vbcast cert rotate --help") from error
    cluster_id = session.nodes.get("/v1/status").field("cluster_id", str)
    if owner.cluster_id not in (cluster_id, cluster_id.rpartition("/")[0]):  # a restored cluster adds its generation
        detail = f"{path} is the certificate of {owner}, but the node belongs to cluster {cluster_id}; check --node"
        raise CommandError("refused", detail, code=ExitCode.REFUSED)
    name = f"node {owner.node_id}" if isinstance(owner, NodeIdentity) else f"user {owner.name}"
    return key_id(certificate.public_key()).hex(), name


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
