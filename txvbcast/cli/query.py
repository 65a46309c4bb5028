"""``vbcast query``: read a resource manager without a transaction."""

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.output.raw import print_value
from txvbcast.cli.session import CommandSession, node_command, read_input, text_argument, to_ms
from txvbcast.cli.submit import as_json, consistency_option, field_bytes, timeout_option


@click.command()
@click.argument("rm")
@click.argument("payload", required=False)
@click.option("--file", metavar="PATH", help="Read the payload from a file; - for stdin.")
@consistency_option
@timeout_option
@node_command
def query(
    session: CommandSession, rm: str, payload: str | None, file: str | None, consistency: str, timeout: float
) -> None:
    """Read the resource manager RM and print its raw result.

    PAYLOAD is the query, in that resource manager's own format; - reads it from stdin. The manager must offer queries.
    Only on a terminal, control characters are escaped and a newline is added.
    """
    body = {
        "rm": text_argument(rm, "name of the resource manager"),
        "consistency": consistency,
        "timeout_ms": to_ms(timeout),
        **as_json("payload", read_input(payload, file, "payload")),
    }

    def send(api: Api) -> ApiResponse:
        try:
            return api.send("POST", "/v1/query", None, body, timeout, changes=False)
        except CommandError as failed:
            if failed.kind != "not-found":
                raise
            reason = f"{api.url} runs an older version, which does not support queries; upgrade every node"
            raise failed.with_detail(reason) from failed

    document = session.nodes.call(send).to_json()
    if session.json:
        session.emit(document, "")
    else:
        print_value(field_bytes(document, "result"))
