"""``vbcast reload``: reload a running node's configuration and certificates."""

import click

from txvbcast.cli.session import CommandSession, single_node_command


@click.command()
@click.option("--drop-ca", is_flag=True, help="Stop trusting a removed CA even if that locks members out.")
@single_node_command
def reload(session: CommandSession, drop_ca: bool) -> None:
    """Reload a node's configuration and certificates.

    Prints the settings that changed, and those that need a restart to take effect. If the configuration is invalid,
    nothing changes.
    """
    response = session.api.send("POST", "/v1/reload", {"drop_ca": "true"} if drop_ca else None)
    changed, waiting = (response.field(name, list) for name in ("changed", "waiting"))
    lines = [f"changed: {', '.join(changed) or 'nothing'}"]
    if waiting:
        lines.append(f"needs a restart: {', '.join(waiting)}")
    session.emit(response.to_json(), "\n".join(lines))
