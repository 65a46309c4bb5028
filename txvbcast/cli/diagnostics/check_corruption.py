"""``vbcast check-corruption``: compare the checksums of all nodes' data on demand."""

from typing import Any, cast

import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.session import CommandSession, Duration, node_command
from txvbcast.runtime.text import printable
from txvbcast.wire.status import CheckResult

#: The node responds when the timeout expires; the command waits this much longer for that response.
MARGIN_S = 5.0

_NOT_COMPARED = "a node has no checksum of its data, or a database is unavailable or has other columns"
_EXITS: dict[CheckResult, ExitCode] = {"ok": ExitCode.DONE, "outvoted": ExitCode.REFUSED, "undecided": ExitCode.REFUSED}
_RESULTS = {
    "outvoted": "differs from the majority; the node stops",
    "undecided": "differs from another node; keeps running",
    "not_comparable": "has other resource managers or row types",
    "missing": "no result: the node is absent or has not finished",
}


@click.command("check-corruption")
@click.option(
    "--timeout",
    type=Duration(0.001),
    default="1m",
    show_default=True,
    help="Time to wait for the nodes' checksums, at most 10m.",
)
@node_command
def check_corruption(session: CommandSession, timeout: float) -> int:
    """Compare checksums of the data of all nodes now, and print each node's result.

    A node whose data differs from the majority's stops. Exits with 0 if all nodes agree, with 1 if some differ, and
    with 4 if no difference was found but not every node could be compared.

    The databases of txvbcast.sql managers are compared too. If they differ without a majority, that manager refuses
    transactions. Resource managers that could not be compared are named on stderr, and do not change the result.
    """
    query = {"timeout_ms": str(round(timeout * 1000))}
    response = session.nodes.send("POST", "/v1/corruption-check", query, wait_s=timeout + MARGIN_S)
    result = cast(CheckResult, response.field("result", str))
    lines = [_line(node) for node in response.objects("nodes")]
    if result in ("outvoted", "undecided"):
        lines.append(printable(response.field("reason", str)))
    session.emit(
        response.to_json(), "\n".join([*lines, f"check at seq {response.field('seq', int)}: {printable(result)}"])
    )
    if (names := response.to_json().get("not_compared")) and isinstance(names, list) and not session.json:
        click.echo(printable(f"not compared: {', '.join(map(str, names))} ({_NOT_COMPARED})"), err=True)
    return _EXITS.get(result, ExitCode.UNKNOWN)


def _line(node: dict[str, Any]) -> str:
    result = str(node.get("result"))
    return printable(f"node {node.get('node_id')}  {node.get('checksum') or '-':>15}  {_RESULTS.get(result, result)}")
