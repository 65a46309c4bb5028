"""``vbcast cert``: the certificates in a cluster's directory."""

from __future__ import annotations

import datetime
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click
from cryptography import x509

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command, printable, text_argument
from txvbcast.cli.tables import console, table
from txvbcast.config.file import load as load_config
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.credentials import WARNED, load, read_authorities, subject_of, told

_DIRECTORY: Final = click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
_DAYS: Final = click.option(
    "--days", metavar="N", type=click.IntRange(1, 36500), help="Valid for so long. Default: a node 730, a user 365."
)


@click.group(short_help="Show, renew and issue certificates.")
def cert() -> None:
    """The certificates in a cluster's directory, as vbcast init has made them.

    These commands talk to no node. Copy what they write to where it is needed; a node reads it at its next start, or
    when it is told to read its files again.
    """


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise CommandError("refused", str(error), code=ExitCode.REFUSED) from error


@cert.command(short_help="Show whose certificates there are, and how long they are valid.")
@_DIRECTORY
@json_command
@_refusing()
def show(directory: Path, as_json: bool) -> None:
    """Show whose certificates are in DIR, how long they are valid, and what is wrong with them.

    The exit code is 1 if one of them cannot be used.
    """
    now = _now()
    there = CertDirectory(directory)
    found = [_authority(certificate, now) for certificate in read_authorities(there.ca)]
    found += [_certificate(there, name, now) for name in there.names()]
    problems = [each["problem"] for each in found if each["problem"]]
    if as_json:
        click.echo(json.dumps({"certificates": found}))
    else:
        rows = [(each["file"], each["whose"], each["until"], each["state"]) for each in found]
        console().print(table(("file", "of", "valid until", "state"), rows))
        for problem in problems:
            click.echo(printable(problem))
    if problems:
        click.get_current_context().exit(ExitCode.REFUSED)


@cert.command(short_help="Renew certificates.")
@_DIRECTORY
@click.argument("names", metavar="[NAME]...", nargs=-1)
@_DAYS
@click.option("--host", "hosts", metavar="H", multiple=True, help="A name or address by which the node is reached now.")
@click.option("--new-key", "with_new_key", is_flag=True, help="Make a new key, too. Default: the one that is there.")
@json_command
@_refusing()
def renew(
    directory: Path, names: tuple[str, ...], days: int | None, hosts: tuple[str, ...], with_new_key: bool, as_json: bool
) -> None:
    """Renew the certificates in DIR: those of the nodes and users named, such as node1 or admin, or all.

    Each is for whom it was, and the one before stays valid until it expires. DIR must have the key of the authority.
    """
    there = CertDirectory(directory)
    if hosts and len(names) != 1:
        raise click.UsageError("--host is for one node: name it")
    if there.ca.stem in names:
        raise click.UsageError("the authority is replaced in steps: see vbcast cert rotate --help")
    written = []
    for name in names or there.names():
        there.renew(name, _now(), _lifetime(days), hosts, with_new_key)
        files = there.files(name)
        written += [files.certificate, files.key] if with_new_key else [files.certificate]
    _tell(written, "Renewed. Copy to the machines of their nodes and users:", as_json)


@cert.command("add-client", short_help="Issue a certificate for an operator or a program.")
@_DIRECTORY
@click.argument("name", metavar="NAME")
@_DAYS
@json_command
@_refusing()
def add_client(directory: Path, name: str, days: int | None, as_json: bool) -> None:
    """Issue a certificate for the user NAME, an operator or a program.

    DIR gets NAME.pem and NAME-key.pem, and must have the key of the authority.
    """
    files = CertDirectory(directory).add_user(text_argument(name, "name"), _now(), _lifetime(days))
    _tell([files.certificate, files.key, files.ca], "Give these to the user, the second in secret:", as_json)


@cert.command("add-nodes", short_help="Issue certificates for the nodes that have none.")
@_DIRECTORY
@click.argument("config", metavar="CONFIG", type=click.Path(path_type=Path))
@json_command
@_refusing()
def add_nodes(directory: Path, config: Path, as_json: bool) -> None:
    """Issue certificates for the nodes of a cluster that have none in DIR yet.

    CONFIG is the YAML file of any node, which names the others. DIR gets nodeK.pem and nodeK-key.pem for node K. If DIR
    has no authority yet, as when a cluster that runs is to be closed, it gets one, and a certificate for the user
    admin.
    """
    known = load_config(config)
    hosts = {member.id: member.peer.host for member in known.members}
    written = CertDirectory(directory).provide(known.cluster_name, known.cluster_id, hosts, _now())
    _tell(written, "Written. Give each node its own files and ca.pem, and nobody ca-key.pem:", as_json)


@cert.command(short_help="Replace the authority, in steps.")
@_DIRECTORY
@click.option("--finish", is_flag=True, help="Believe the old authority no longer.")
@json_command
@_refusing()
def rotate(directory: Path, finish: bool, as_json: bool) -> None:
    """Replace the authority in DIR by a new one, while the cluster goes on.

    \b
    1. vbcast cert rotate DIR: ca.pem has the old and the new authority.
       Copy it to all machines, and have all nodes read it.
    2. vbcast cert renew DIR: everybody gets a certificate of the new one.
       Copy them, and have all nodes read them.
    3. vbcast cert rotate DIR --finish: ca.pem has the new authority alone.
       Copy it to all machines, and have all nodes read it.
    """
    there = CertDirectory(directory)
    if finish:
        there.retire()
    else:
        there.succeed(_now())
    _tell([there.ca], "Written. Copy to all machines, and have all nodes read it:", as_json)


def _tell(written: Sequence[Path], heading: str, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({"files": [str(path) for path in written]}))
        return
    click.echo(heading)
    for path in written:
        click.echo(f"  {path}")


def _authority(certificate: x509.Certificate, now: datetime.datetime) -> dict[str, Any]:
    return _described("ca.pem", f"authority {subject_of(certificate)}", certificate, now)


def _certificate(there: CertDirectory, name: str, now: datetime.datetime) -> dict[str, Any]:
    files = there.files(name)
    try:
        credentials = load(files, now)
    except ConfigError as error:
        return {
            "file": files.certificate.name,
            "whose": None,
            "until": None,
            "state": "unusable",
            "problem": str(error),
        }
    return _described(files.certificate.name, str(credentials.principal), credentials.chain[0], now)


def _described(file: str, whose: str, certificate: x509.Certificate, now: datetime.datetime) -> dict[str, Any]:
    end = certificate.not_valid_after_utc
    state = "expired" if end < now else "expires soon" if end <= now + WARNED else "in order"
    return {"file": file, "whose": whose, "until": told(end), "state": state, "problem": None}


def _lifetime(days: int | None) -> datetime.timedelta | None:
    return None if days is None else datetime.timedelta(days=days)


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
