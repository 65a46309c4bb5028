"""The ``--kill-after`` option of the commands that run another command."""

import math
from functools import partial
from typing import Final

import click

from txvbcast.cli.session import DURATION

#: The default time from a terminating signal to SIGKILL.
GRACE_S: Final = 10.0

_option = partial(
    click.option,
    "--kill-after",
    metavar="DURATION|never",
    default=f"{GRACE_S:.0f}s",
    show_default=True,
    callback=lambda context, option, value: math.inf if value == "never" else DURATION.convert(value, option, context),
)

kill_after_option = _option(help="Time from a terminating signal to SIGKILL for CMD's processes.")
locked_kill_after_option = _option(
    help="Time for CMD's process group to finish after CMD, and from a terminating signal to SIGKILL."
)
