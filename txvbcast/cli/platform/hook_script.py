"""The script through which a guest agent runs ``vbcast hook``."""

import pwd
import re
import shlex
from contextlib import suppress
from typing import Final

import attrs

from txvbcast.admin_client.local_trust import ACCOUNT_VARIABLE
from txvbcast.cli.absences.freeze_hook import LIMIT_VARIABLE
from txvbcast.cli.platform.machine import Platform

SETUP: Final = "vbcast platform setup"
MARK: Final = f"# Written by '{SETUP}'."
#: The hook's time limit where the default is too long. KubeVirt 1.4 and 1.5 allow 5 s for the whole freeze.
LIMITS: Final = {Platform.KUBEVIRT: "3s"}

_SCRIPT: Final = f"""\
#!/bin/sh
{MARK} Remove it only with '{SETUP} --undo':
# the QEMU guest agent fails every backup if its configured hook is missing.
{{drop}}case "$1" in
    freeze | thaw | freezeFail) [ -x {{program}} ] && {{prefix}}{{program}} hook "$1" ;;
    check) {{prefix}}{{program}} hook "$@" ;;
esac
exit 0
"""
_DROP: Final = """\
# Another user can change the program, so root does not run it.
as_owner=
[ "$(id -u)" = {uid} ] || as_owner='setpriv --reuid={uid} {groups} --no-new-privs'
cd /; export HOME=/
"""


@attrs.frozen
class HookScript:
    """A hook script. It succeeds even if its program fails or is gone.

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
        variables = {ACCOUNT_VARIABLE: self.account, LIMIT_VARIABLE: self.limit}
        prefix = "".join(f"{name}={value} " for name, value in variables.items() if value)
        drop = _DROP.format(uid=self.owner, groups=_groups(self.owner)) if self.owner else ""
        return _SCRIPT.format(drop=drop, prefix=prefix + "$as_owner " * bool(drop), program=shlex.quote(self.program))


def _groups(uid: int) -> str:
    try:
        return f"--regid={pwd.getpwuid(uid).pw_gid} --init-groups"
    except KeyError:
        return f"--regid={uid} --clear-groups"
