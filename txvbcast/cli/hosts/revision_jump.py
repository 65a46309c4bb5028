"""The ``--revision-jump`` option of the commands that recover a cluster."""

import click

#: Passes ``small_jump`` to the command: True, False, or None to let the data decide.
revision_jump_option = click.option(
    "--revision-jump",
    "small_jump",
    type=click.Choice(("small", "large")),
    callback=lambda context, option, rule: None if rule is None else rule == "small",
    help="small keeps revisions below 10^14, as Lua clients need. large is needed if this data was recovered before "
    "with large, or by txvbcast 0.2. Default: large for the data of 0.2 or earlier, otherwise small.",
)
