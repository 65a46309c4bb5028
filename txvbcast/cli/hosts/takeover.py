"""``--from-etcd`` for ``vbcast restore`` and ``vbcast join``, and ``vbcast cert import-etcd``."""

import json
import os
import shlex
from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from pathlib import Path
from typing import Any

import attrs
import click

from txvbcast.cli.atomic_file import atomic_write, second_output
from txvbcast.cli.hosts.host import Host, refusing
from txvbcast.cli.hosts.options import home_option
from txvbcast.cli.session import json_command
from txvbcast.config.file import read_bytes
from txvbcast.deploy.etcd_certificates import COPIES, ETCD_CERTS, EtcdCertificates
from txvbcast.deploy.etcd_flags import EtcdFlags, read_flags
from txvbcast.deploy.etcd_process import SAVED, is_process, read_source, saved_text
from txvbcast.deploy.takeover import Takeover
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import is_dir, is_file
from txvbcast.runtime.text import printable
from txvbcast.security.ca import format_time


@attrs.frozen
class EtcdSource:
    """The argument of ``--from-etcd``, the flags that were read from it, and the options that go with it."""

    file: Path
    flags: EtcdFlags
    admit_certificates: bool
    admit_plaintext: bool
    keep_access: bool
    dry_run: bool

    def takeover(self) -> Takeover:
        """Translate the flags, and read the certificates."""
        return Takeover.of(self.file, self.flags, self.admit_certificates, self.admit_plaintext, self.keep_access)


@attrs.frozen
class ReadEtcd:
    """The values of ``--from-etcd``, ``--save-settings`` and the flags that go with them."""

    file: Path | None
    save_to: Path | None
    given: dict[str, bool]

    def __call__(self, *standalone: str) -> EtcdSource | None:
        """Check the options, and read etcd's flags. Return None without ``--from-etcd``.

        :param standalone: the flags that do not need that option.
        """
        given = {name: value for name, value in self.given.items() if self.file or name not in standalone}
        return _source(self.file, self.save_to, given)


def takeover_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--from-etcd`` and its options. The command gets ``read_etcd``, a :class:`ReadEtcd`."""

    @click.option(
        "--from-etcd",
        "etcd_file",
        metavar="FILE|PID",
        type=click.Path(path_type=Path),
        help="Take over the client addresses, certificates and limits of this host's etcd, from its YAML file, "
        "environment file, static pod manifest or running process.",
    )
    @_flag("--keep-access", "Serve the same clients as etcd, even without TLS or authentication if it did.")
    @_flag("--admit-certificates", "With --from-etcd: give every certificate of etcd's client CA access to all keys.")
    @_flag("--admit-plaintext", "With --from-etcd: give plaintext clients of the etcd port access to all keys.")
    @_flag("--dry-run", "Check and describe the takeover, and set up nothing. etcd may still run.")
    @click.option(
        "--save-settings",
        metavar="FILE",
        type=click.Path(dir_okay=False),
        callback=second_output,
        help="With --from-etcd PID: save etcd's settings to FILE, for use after etcd has stopped.",
    )
    @wraps(command)
    def with_source(etcd_file: Path | None, save_settings: Path | None, **others: Any) -> None:
        given = {name: others.pop(name) for name in ("admit_certificates", "admit_plaintext", "keep_access", "dry_run")}
        command(read_etcd=ReadEtcd(etcd_file, save_settings, given), **others)

    return with_source


def _flag[F: Callable[..., Any]](name: str, text: str) -> Callable[[F], F]:
    return click.option(name, is_flag=True, help=text)


def _source(file: Path | None, save_to: Path | None, given: dict[str, bool]) -> EtcdSource | None:
    if save_to is not None and (file is None or not is_process(file)):
        raise click.UsageError("--save-settings needs --from-etcd with the process ID of a running etcd")
    if file is None:
        for name in filter(given.get, given):
            raise click.UsageError(f"--{name.replace('_', '-')} needs --from-etcd")
        return None
    if given["keep_access"] and (given["admit_certificates"] or given["admit_plaintext"]):
        raise click.UsageError("--keep-access cannot be combined with --admit-certificates or --admit-plaintext")
    flags = read_source(file)
    if save_to is not None:
        if is_file(save_to) and save_to.stat().st_size and not read_bytes(save_to).startswith(SAVED.encode()):
            raise ConfigError(f"{save_to}: already exists; give --save-settings another name")
        with atomic_write(str(save_to)) as saved:
            saved.write(os.fsencode(saved_text(flags)))
        click.echo(
            printable(f"Saved etcd's settings to {save_to}. Give that file to --from-etcd for the move."), err=True
        )
    return EtcdSource(save_to or (flags.file if is_process(file) else file), flags, **given)


def settings_text(origin: object, settings: Mapping[str, str], warnings: Iterable[str]) -> str:
    """Format the settings of an etcd port, and the warnings about them."""
    lines = [f"Settings from {origin}:", *(f"  {key}: {value}" for key, value in settings.items())] if settings else []
    return "\n".join(map(printable, [*lines, *(f"Warning: {warning}." for warning in warnings)]))


def describe(takeover: Takeover, host: Host, knows_auth: bool = True) -> tuple[dict[str, Any], str]:
    """Describe a takeover, as fields of the JSON output and as text.

    :param knows_auth: False if the cluster has not been asked whether etcd had authentication.
    """
    settings = takeover.settings()
    if takeover.port.settings.has_policy and not knows_auth:
        settings["etcd.authentication"] = "as in the cluster"
    lines = settings_text(takeover.file, settings, takeover.warnings).split("\n")
    refresh = None
    if takeover.certificates is not None and not is_dir(takeover.file):  # the directory of a process does not last
        home = [] if host.is_packaged else ["--home", str(host.home)]
        refresh = shlex.join(["vbcast", "cert", "import-etcd", str(takeover.file), *home])
        lines += [f"{_expiry(takeover.certificates)} After renewing it, as with 'kubeadm certs renew', run:"]
        lines += [f"  {refresh}"]
    lines += takeover.retirement.splitlines()
    details = {"settings": settings, "not_carried_over": takeover.dropped, "warnings": takeover.warnings}
    return {"from_etcd": {**details, "refresh": refresh, "retire": takeover.retirement}}, "\n".join(
        map(printable, lines)
    )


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
