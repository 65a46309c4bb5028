"""The program under test, and the environment variables that describe it to trial and to worker processes."""

import os
import shlex
from collections.abc import Mapping
from typing import Any, Final

import attrs

from txvbcast.runtime.children import PYTHON

PROFILES: Final = ("full", "follower")
#: The text in a command that is replaced with the path of the configuration file.
PLACEHOLDER: Final = "{config}"
#: The installed ``twistd vbcast``, which this interpreter can run even if ``twistd`` is not in ``PATH``.
DEFAULT_COMMAND: Final = (
    *(*PYTHON, "-P", "-c", "from twisted.scripts.twistd import run; run()"),
    *("--nodaemon", "--pidfile=", "vbcast", "--config", PLACEHOLDER),
)

_PREFIX: Final = "TXVBCAST_CONFORMANCE_"


def split_command(text: str) -> tuple[str, ...]:
    """Split a command line into arguments, with the quoting rules of a POSIX shell.

    :raises ValueError: if a quotation is not closed, or the command lacks the placeholder.
    """
    command = tuple(shlex.split(text))
    if not any(PLACEHOLDER in argument for argument in command):
        raise ValueError(f"the command must contain {PLACEHOLDER}, as in 'my-node --config {PLACEHOLDER}'")
    return command


@attrs.frozen
class Target:
    """A program to test, and how to test it.

    :ivar timeout_s: how long a case waits for an expected message.
    :ivar start_timeout_s: how long the program may take to start listening.
    """

    command: tuple[str, ...] = DEFAULT_COMMAND
    profile: str = attrs.field(default="full", validator=attrs.validators.in_(PROFILES))
    timeout_s: float = 15.0
    start_timeout_s: float = 30.0

    @property
    def name(self) -> str:
        """The command, as reports show it."""
        return "twistd vbcast" if self.command == DEFAULT_COMMAND else shlex.join(self.command)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Target:
        """Read a target from the ``TXVBCAST_CONFORMANCE_*`` variables.

        :raises ValueError: if a variable has an invalid value.
        """
        variables: dict[str, tuple[str, Any]] = {
            "COMMAND": ("command", split_command),
            "PROFILE": ("profile", str),
            "TIMEOUT": ("timeout_s", float),
            "START_TIMEOUT": ("start_timeout_s", float),
        }
        texts = {name: environment.get(_PREFIX + name) for name in variables}
        return cls(**{field: parse(texts[name]) for name, (field, parse) in variables.items() if texts[name]})

    def to_environment(self) -> dict[str, str]:
        """Return the variables from which :meth:`from_environment` reads this target."""
        values = {
            "COMMAND": shlex.join(self.command),
            "PROFILE": self.profile,
            "TIMEOUT": self.timeout_s,
            "START_TIMEOUT": self.start_timeout_s,
        }
        return {_PREFIX + name: str(value) for name, value in values.items()}
