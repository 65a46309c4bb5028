"""The settings of a cluster-wide action, and the validation of its name and arguments."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

#: The form of an action's name and of a run's ID. Both are safe in file names and URLs.
ACTION_NAME: Final = re.compile(r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")
ACTION_NAME_WANTED: Final = "1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit"
#: The form of an argument's name, which becomes part of an environment variable's name.
ARGUMENT_NAME: Final = re.compile(r"\A[A-Za-z][A-Za-z0-9_]{0,63}\Z")
#: The maximum length of an argument's value.
ARGUMENT_CHARS_MAX: Final = 1024

#: The values of ``missed``, which chooses the runs that a host applies after an absence.
MISSED_POLICIES: Final = ("all", "latest", "skip")


@attrs.frozen
class ActionConfig:
    """The commands that this host runs for one action. Each is a program with its arguments.

    :ivar apply: applies a committed run.
    :ivar check: votes on a run; exit status 0 votes yes. If it is None, the host always votes yes.
    :ivar abort: runs if ``check`` has passed but the run did not commit.
    :ivar timeout_s: how long each command may run.
    :ivar output_bytes: how much each command may print.
    :ivar missed: one of :data:`MISSED_POLICIES`.
    :ivar args: the regular expression that each argument must match in full, by the argument's name.
    :ivar folder: the working directory, against which a relative program path is also resolved.
    """

    apply: tuple[str, ...]
    check: tuple[str, ...] | None = None
    abort: tuple[str, ...] | None = None
    timeout_s: float = 30.0
    output_bytes: int = 1 << 20
    missed: str = "all"
    args: Mapping[str, str] = attrs.field(factory=dict)
    folder: Path = Path("/")

    @property
    def commands(self) -> dict[str, tuple[str, ...]]:
        """The configured commands, by YAML key."""
        known = {"check": self.check, "apply": self.apply, "abort": self.abort}
        return {key: command for key, command in known.items() if command is not None}

    def argument_problem(self, given: Mapping[str, str]) -> str:
        """Return why the arguments of a run are invalid, or an empty string if they are valid.

        An omitted argument is treated as an empty one.
        """
        for name in sorted(given.keys() - self.args.keys()):
            return f"unknown argument {name[:64]!r}; the action declares: {', '.join(self.args) or 'none'}"
        for name, pattern in self.args.items():
            value = given.get(name, "")
            if len(value) > ARGUMENT_CHARS_MAX or "\0" in value:
                return f"argument {name} must be at most {ARGUMENT_CHARS_MAX} characters long, without NUL"
            if not re.fullmatch(pattern, value):
                return f"argument {name} {'' if name in given else 'is required, and '}must match {pattern}"
        return ""
