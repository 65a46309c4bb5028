"""The script through which a guest agent runs ``vbcast hook``."""

import pwd
import re
import shlex
from contextlib import suppress
from typing import Final

import attrs

from txvbcast.admin_client.local_trust import ACCOUNT_VARIABLE
from txvbcast.cli.absences.freeze_hook import LIMIT_VARIABLE
from txvbcast.cli.absences.hook_syslog import SHELL_FUNCTIONS
from txvbcast.cli.platform.machine import Platform

SETUP: Final = "vbcast platform setup"
MARK: Final = f"# Written by '{SETUP}'."
#: The hook's time limit where the default is too long. KubeVirt 1.4 and 1.5 allow 5 s for the whole freeze.
LIMITS: Final = {Platform.KUBEVIRT: "3s"}

_SCRIPT: Final = f"""\
#!/bin/sh
{MARK} Remove it only with '{SETUP} --undo':
# the QEMU guest agent fails every backup if its configured hook is missing.
{{functions}}{{drop}}case "$1" in
    freeze | thaw | freezeFail){{run}} ;;
    check) {{prefix}}{{program}} hook "$@" ;;
esac
exit 0
"""
_RUN: Final = f"""
        errors='it is missing or not executable' status=127
        [ -x {{program}} ] && {{{{ errors=$({{prefix}}{{program}} hook "$1" 2>&1 >&3); status=$?; }}}} 3>&1
        show "$errors"
        [ $status -eq 0 ] || log_failure "vbcast hook: the $1 was not announced, because "{{program}} '{SETUP}'\
"""
#: Up to 0.13.0, the script logged no failure.
_RUN_SILENTLY: Final = ' [ -x {program} ] && {prefix}{program} hook "$1"'
_DROP: Final = """\
# Another user can change the program, so root does not run it.
as_owner=
[ "$(id -u)" = {uid} ] || as_owner='setpriv --reuid={uid} {groups} --no-new-privs'
cd /; export HOME=/
"""


@attrs.frozen
class HookScript:
    """A hook script. If its program fails or is gone, it logs that and succeeds.

    :ivar owner: the ID of the user who runs the program.
    :ivar account: the ID of the user whose node the program trusts, in addition to the usual ones.
    :ivar limit: the program's time limit, or an empty string for the default.
    """

    program: str
    owner: int = 0
    account: int = 0
    limit: str = ""

    @classmethod
    def parse(cls, text: str) -> HookScript | None:
        """Read a script that this or an earlier version has written. Return None for any other text."""

        def value(pattern: str) -> str:
            return match[1] if (match := re.search(pattern, text)) else ""

        with suppress(ValueError):
            (program,) = shlex.split(value(r"\[ -x (.+?) \] && "))
            owner, account = (int(value(rf"{name}=(\d{{1,10}}) ") or 0) for name in ("--reuid", ACCOUNT_VARIABLE))
            return cls(program, owner, account, value(rf"{LIMIT_VARIABLE}=(\w+) ")) if MARK in text else None
        return None

    @property
    def text(self) -> str:
        """The content of the script's file."""
        return self._format(SHELL_FUNCTIONS, _RUN)

    @property
    def outdated_text(self) -> str:
        """The content that earlier versions wrote, which has the same ``check``."""
        return self._format("", _RUN_SILENTLY)

    def _format(self, functions: str, run: str) -> str:
        variables = {ACCOUNT_VARIABLE: self.account, LIMIT_VARIABLE: self.limit}
        prefix = "".join(f"{name}={value} " for name, value in variables.items() if value)
        drop = _DROP.format(uid=self.owner, groups=_groups(self.owner)) if self.owner else ""
        command = {"prefix": prefix + "$as_owner " * bool(drop), "program": shlex.quote(self.program)}
        return _SCRIPT.format(functions=functions, drop=drop, run=run.format(**command), **command)


def _groups(uid: int) -> str:
    try:
        return f"--regid={pwd.getpwuid(uid).pw_gid} --init-groups"
    except KeyError:
        return f"--regid={uid} --clear-groups"
