"""The parts that both libvirt hooks share: the script and its installation, its input and its warnings."""

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import click

from txvbcast.admin_client.local_trust import user_name
from txvbcast.cli.absences.hook_syslog import SHELL_FUNCTIONS, log_warning
from txvbcast.cli.absences.installation import own_program, owner_of
from txvbcast.cli.atomic_file import atomic_write
from txvbcast.runtime.links import make_directories
from txvbcast.runtime.paths import exists
from txvbcast.runtime.text import printable

#: Maximum number of bytes of domain XML that are read.
XML_BYTES_MAX: Final = 4 * 1024 * 1024
#: Exit status that reports a veto to the installed script. It cannot be 1, which Python also returns on a crash.
REFUSED_STATUS: Final = 99

_SCRIPT: Final = f"""\
#!/bin/sh
# Written by: {{mark}}
# libvirt runs this for every guest and waits. Arguments: GUEST OPERATION SUBOPERATION EXTRA; domain XML on stdin.
# Its AppArmor profile lets a hook start only the system's programs, such as the shell, which may then start any.
[ -n "$is_second_shell" ] || is_second_shell=yes exec /bin/sh "$0" "$@"
{{functions}}{{before}}errors=$({{command}} -- "$@" 2>&1 >/dev/null)
status=$?
show "$errors"
[ $status -ne 0 ] || exit 0
[ $status -ne {REFUSED_STATUS} ] || exit 1
rejects={{veto}}
{{on_failure}}$rejects && outcome='was rejected' || outcome='was not announced'
log_failure "vbcast hook libvirt: $1 $outcome at '$2 $3', because "{{program}} '{{mark}}'
! $rejects
"""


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


def install_script(path: Path, name: str, options: Sequence[str], veto: bool, before: str, on_failure: str) -> str:
    """Write the script that runs ``vbcast hook NAME``, and return the message for the user.

    The script logs a command that crashes or cannot start. It replaces only a script of the same command.

    :param veto: whether the script rejects a guest if the command vetoes or fails.
    :param before: shell code that exits unless the command must run.
    :param on_failure: shell code that sets ``rejects=false`` if the command could not have rejected this guest.
    """
    mark = f"vbcast hook {name} --install"
    veto_options = ["--veto", "--veto-status", str(REFUSED_STATUS)] if veto else []
    script = _SCRIPT.format(
        mark=mark,
        functions=SHELL_FUNCTIONS,
        before=before,
        command=shlex.join([own_program(), "hook", name, *options, *veto_options]),
        veto="true" if veto else "false",
        on_failure=on_failure,
        program=shlex.quote(own_program()),
    )
    if exists(path) and mark not in path.read_text(errors="replace"):
        raise click.UsageError(f"--path: {str(path)!r} already exists and was not written by this command")
    try:
        make_directories(path.parent)
        with atomic_write(str(path)) as file:  # a shell that runs the old script would read on in the new one
            file.write(os.fsencode(script))
            os.fchmod(file.fileno(), 0o755)
    except OSError as error:
        raise click.UsageError(f"--path: cannot write {str(path)!r}: {error.strerror}") from error
    if os.geteuid() == 0 and (owner := owner_of(own_program())):
        warn(f"libvirt will run {own_program()} as root, although {user_name(owner)} can change it; install it as root")
    return f"wrote {path}; restart libvirt's daemon (virtqemud or libvirtd) if it had no hooks before"
