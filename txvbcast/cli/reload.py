"""``vbcast reload``."""

from __future__ import annotations

import click

from txvbcast.cli.session import CommandSession, node_command


@click.command(short_help="Have a node read its configuration again.")
@node_command
def reload(session: CommandSession) -> None:
    """Have a node read its configuration and its certificates again.

    It says which settings have changed, and which wait until the node is started again. If something is wrong with the
    configuration, nothing changes.
    """
    answer = session.api.send("POST", "/v1/reload")
    changed, waiting = (answer.field(name, list) for name in ("changed", "waiting"))
    lines = [f"changed: {', '.join(changed) or 'nothing'}"]
    if waiting:
        lines.append(f"changes at the next start of the node: {', '.join(waiting)}")
    session.emit(answer.to_json(), "\n".join(lines))
