"""The settings of a cluster-wide action, and the validation of its name and arguments."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs

from txvbcast.config.declaration import REQUIRED, declared, setting
from txvbcast.config.value_types import COMMAND, DURATION, PATTERN, SIZE, Choice, MapOf

#: The form of an action's name and of a run's ID. Both are safe in file names and URLs.
ACTION_NAME: Final = re.compile(r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")
ACTION_NAME_WANTED: Final = "1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit"
#: The form of an argument's name, which becomes part of an environment variable's name.
ARGUMENT_NAME: Final = re.compile(r"\A[A-Za-z][A-Za-z0-9_]{0,63}\Z")
ARGUMENT_NAME_WANTED: Final = "up to 64 letters, digits or '_' that starts with a letter"
#: The maximum length of an argument's value.
ARGUMENT_CHARS_MAX: Final = 1024

#: The shortest timeout of a hook or an action.
HOOK_TIMEOUT_S_MIN: Final = 0.1

#: The values of ``missed``, which chooses the runs that a host applies after an absence.
MISSED_POLICIES: Final = ("all", "latest", "skip")


@attrs.frozen
class ActionConfig:
    """The commands that this host runs for one action. Each is a program with its arguments.

    :ivar folder: the working directory, against which a relative program path is also resolved.
    """

    apply: tuple[str, ...] = attrs.field(
        metadata=declared("apply", COMMAND, REQUIRED, "Command that applies a committed run.")
    )
    check: tuple[str, ...] | None = setting(
        "check", COMMAND, None, "Command with which this host votes on a run.", default_doc="vote yes"
    )
    abort: tuple[str, ...] | None = setting(
        "abort", COMMAND, None, "Command that runs if `check` has passed or was interrupted, and no `apply` follows."
    )
    timeout_s: float = setting(
        "timeout", DURATION, 30.0, "Time after which each command is terminated.", minimum=HOOK_TIMEOUT_S_MIN
    )
    output_bytes: int = setting(
        "output_limit", SIZE, 1 << 20, "Amount of output after which each command is terminated.", minimum=1
    )
    missed: str = setting(
        "missed", Choice(MISSED_POLICIES), "all", "Which missed runs this host applies after an absence."
    )
    args: Mapping[str, str] = setting(
        "args",
        MapOf(PATTERN, "argument's name", form=(ARGUMENT_NAME, ARGUMENT_NAME_WANTED)),
        {},
        "The arguments of a run, each of which must match in full.",
    )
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
