"""The parts that both libvirt hooks share: the installation of a script, its input and its warnings."""

import os
import sys
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import click

from txvbcast.admin_client.local_trust import user_name
from txvbcast.cli.absences.hook_syslog import log_warning
from txvbcast.cli.absences.installation import own_program, owner_of
from txvbcast.runtime.links import make_directories, open_target
from txvbcast.runtime.paths import exists
from txvbcast.runtime.text import printable

#: Maximum number of bytes of domain XML that are read.
XML_BYTES_MAX: Final = 4 * 1024 * 1024
#: Exit status that reports a veto to the installed script. It cannot be 1, which Python also returns on a crash.
REFUSED_STATUS: Final = 99


def warn(text: str) -> None:
    """Write a warning to stderr and to syslog, because libvirt discards the stderr of a hook that succeeds."""
    click.echo(f"vbcast: {printable(text)}", err=True)
    log_warning(f"vbcast hook libvirt: {printable(text)}")


def domain_xml() -> ElementTree.Element:
    """Parse the guest's domain XML from stdin. Return an empty element if it is malformed."""
    try:
        return ElementTree.fromstring(sys.stdin.buffer.read(XML_BYTES_MAX))
    except ElementTree.ParseError, ValueError:
        return ElementTree.Element("domain")


def install_script(path: Path, script: str, mark: str) -> str:
    """Write a hook script, and return the message for the user.

    :param mark: the text by which an earlier version of the script is recognised. No other file is replaced.
    """
    if exists(path) and mark not in path.read_text(errors="replace"):
        raise click.UsageError(f"--path: {str(path)!r} already exists and was not written by this command")
    try:
        make_directories(path.parent)
        with open(path, "w", opener=open_target) as file:
            file.write(script)
            os.fchmod(file.fileno(), 0o755)
    except OSError as error:
        raise click.UsageError(f"--path: cannot write {str(path)!r}: {error.strerror}") from error
    if os.geteuid() == 0 and (owner := owner_of(own_program())):
        warn(f"libvirt will run {own_program()} as root, although {user_name(owner)} can change it; install it as root")
    return f"wrote {path}; restart libvirt's daemon (virtqemud or libvirtd) if it had no hooks before"
