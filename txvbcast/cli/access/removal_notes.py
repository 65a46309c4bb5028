"""Tell this machine's certificate directories when a user was removed, because issuing a certificate asks no node."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from txvbcast.cli.hosts.host import Host
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory


def note_removal(name: str, removed_us: int) -> None:
    """Record a removal next to each CA key that this command can find. The note matters only if clocks differ."""
    for certs in _directories():
        with suppress(OSError):
            certs.note_removal(name, removed_us)


def _directories() -> Iterator[CertDirectory]:
    for variable in ("VBCAST_CA", "VBCAST_CERT"):
        if file := os.environ.get(variable):
            yield CertDirectory(Path(file).parent)
    home = os.environ.get("VBCAST_HOME")
    with suppress(ConfigError, OSError):
        yield Host.at(Path(home) if home else None).certs
