"""The options of ``vbcast`` that may precede or follow a command's name. They load no HTTP client."""

import functools
import os
from collections.abc import Callable
from typing import Any

import click

from txvbcast.cli.connection.credentials import credential_options
from txvbcast.config.addresses import HTTP_PORT

NODE_VARIABLE = "VBCAST_NODE"
DEFAULT_NODE = f"127.0.0.1:{HTTP_PORT}"

json_option = click.option("--json", "as_json", is_flag=True, help="Print only JSON on stdout.")


def given_nodes(node: str | None) -> tuple[str | None, str]:
    """Return the addresses that the user has given, or None, and the name of their source.

    An empty option counts as given, so that an unset shell variable is an invalid address and not the default node.
    An empty environment variable counts as unset.

    :param node: the command's own ``--node``, which overrides the one before the command's name.
    """
    root_node, _ = click.get_current_context().find_object(tuple) or (None, False)
    given = root_node if node is None else node
    return (os.environ.get(NODE_VARIABLE) or None, f"${NODE_VARIABLE}") if given is None else (given, "--node")


def shared_options[Command: Callable[..., Any]](command: Command, is_root: bool) -> Command:
    """Add ``--node``, ``--json`` and the credential options. The latter appear only in the root command's help."""
    command = credential_options(command, hidden=not is_root)
    node = click.option(
        "--node",
        "node",
        metavar="HOST:PORT",
        help="HTTP address of a node, or several (A,B) to try in order. "
        f"Default: ${NODE_VARIABLE}, this machine's only node, or {DEFAULT_NODE}.",
    )
    return node(json_option(command))


def root_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the shared options to the root command, which stores their values for its subcommands."""

    @functools.wraps(command)
    @click.pass_context
    def store_options(context: click.Context, /, *args: Any, node: str | None, as_json: bool, **kwargs: Any) -> Any:
        context.obj = (node, as_json)
        return command(*args, **kwargs)

    return shared_options(store_options, is_root=True)  # type: ignore[return-value]
