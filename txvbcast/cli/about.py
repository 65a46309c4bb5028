"""``vbcast version`` and ``vbcast completion``, which describe the command itself."""

import json

import click
from click.shell_completion import get_completion_class

from txvbcast import __version__
from txvbcast.cli.session import json_command


@click.command()
@json_command
def version(as_json: bool) -> None:
    """Show the version of this command."""
    click.echo(json.dumps({"version": __version__}) if as_json else f"vbcast, version {__version__}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@json_command
def completion(shell: str, as_json: bool) -> None:
    """Print the completion script for a shell.

    \b
    bash, in ~/.bashrc:    eval "$(vbcast completion bash)"
    zsh, in ~/.zshrc:      eval "$(vbcast completion zsh)"
    fish, in config.fish:  vbcast completion fish | source
    """
    completer = get_completion_class(shell)
    assert completer is not None
    script = completer(click.get_current_context().find_root().command, {}, "vbcast", "_VBCAST_COMPLETE").source()
    click.echo(json.dumps({"shell": shell, "script": script}) if as_json else script)
