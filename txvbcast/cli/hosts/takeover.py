"""``--from-etcd`` for ``vbcast restore`` and ``vbcast join``, and ``vbcast cert import-etcd``."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from txvbcast.cli.hosts.host import Host, home_option, refusing
from txvbcast.cli.session import json_command
from txvbcast.deploy.etcd_certificates import COPIES, ETCD_CERTS, EtcdCertificates
from txvbcast.deploy.etcd_flags import read_flags
from txvbcast.deploy.takeover import Takeover
from txvbcast.errors import ConfigError
from txvbcast.runtime.text import printable
from txvbcast.security.ca import format_time

F = TypeVar("F", bound=Callable[..., Any])


def takeover_options(command: F) -> F:
    """Add the options that :func:`read_takeover` takes."""
    for name, text in (
        ("--dry-run", "check and describe the takeover, and change nothing. etcd may still run."),
        ("--admit-plaintext", "give plaintext clients of the etcd port access to all keys."),
        ("--admit-certificates", "give every certificate of etcd's client CA access to all keys."),
    ):
        command = click.option(name, is_flag=True, help=f"With --from-etcd: {text}")(command)
    return click.option(
        "--from-etcd",
        "etcd_file",
        metavar="FILE",
        type=click.Path(path_type=Path),
        help="Take over the client addresses, certificates and limits of this host's etcd, from its YAML file, "
        "environment file or static pod manifest.",
    )(command)


def read_takeover(file: Path | None, admit_certificates: bool, admit_plaintext: bool, dry_run: bool) -> Takeover | None:
    """Return the takeover that the options ask for, if any."""
    if file is not None:
        return Takeover.read(file, admit_certificates, admit_plaintext)
    if admit_certificates or admit_plaintext or dry_run:
        raise click.UsageError("--admit-certificates, --admit-plaintext and --dry-run need --from-etcd")
    return None


def describe(takeover: Takeover, host: Host) -> tuple[dict[str, Any], str]:
    """Describe a takeover, as fields of the JSON output and as text."""
    settings = takeover.settings()
    lines = [f"Settings from {takeover.file}:", *(f"  {key}: {value}" for key, value in settings.items())]
    if takeover.dropped:
        lines.append(f"Settings not carried over: {', '.join(takeover.dropped)}.")
    lines += [f"Warning: {warning}." for warning in takeover.warnings]
    refresh = None
    if takeover.certificates is not None:
        home = [] if host.is_packaged else ["--home", str(host.home)]
        refresh = shlex.join(["vbcast", "cert", "import-etcd", str(takeover.file), *home])
        lines += [f"{_expiry(takeover.certificates)} After renewing it, as with 'kubeadm certs renew', run:"]
        lines += [f"  {refresh}"]
    details = {"settings": settings, "not_carried_over": takeover.dropped, "warnings": takeover.warnings}
    return {"from_etcd": {**details, "refresh": refresh}}, "\n".join(map(printable, lines))


def print_dry_run(details: dict[str, Any], text: str, as_json: bool) -> None:
    """Print the result of ``--dry-run``."""
    click.echo(json.dumps({**details, "dry_run": True}) if as_json else f"{text}\nDry run: nothing was changed.")


def _expiry(certificates: EtcdCertificates) -> str:
    return f"The server certificate expires on {format_time(certificates.chain[0].not_valid_after_utc)}."


@click.command("import-etcd", short_help="Copy etcd's renewed certificates for this host's node.")
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@home_option
@json_command
@refusing()
def import_etcd(file: Path, home: Path | None, as_json: bool) -> None:
    """Refresh the copies of etcd's server certificate, key and client CA that --from-etcd made.

    FILE is etcd's YAML file, environment file or static pod manifest. Run the command on each host after renewing the
    certificates, for example with kubeadm certs renew. A running node uses the new files within seconds.
    """
    host = Host.at(home)
    config, certificates = host.config(), EtcdCertificates.read(read_flags(file))
    if certificates is None:
        raise ConfigError(f"{file}: has no cert-file; specify the file that was given to --from-etcd")
    if config.etcd.cert != host.home / COPIES["cert"]:
        raise ConfigError(
            f"{config.file}: etcd.cert is not in {ETCD_CERTS}, where --from-etcd puts it; replace the node's files "
            "yourself"
        )
    written = [str(path) for path in host.copy_certificates(certificates)]
    if as_json:
        click.echo(json.dumps({"files": written, "until": format_time(certificates.chain[0].not_valid_after_utc)}))
    else:
        click.echo(printable(f"Refreshed {', '.join(written)}.") + f"\n{_expiry(certificates)}")
