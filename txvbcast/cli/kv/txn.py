"""``vbcast kv txn``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import CommandSession, node_command, printable, read_input, to_ms
from txvbcast.cli.submit import mode_option, new_request_id, request_id_option, timeout_option, with_request_id


@click.command()
@click.argument("file")
@mode_option
@timeout_option
@request_id_option
@node_command
def txn(session: CommandSession, file: str, mode: str, timeout: float, request_id: str | None) -> int:
    """Do several things to keys as one change, if some conditions hold; FILE says what, - is stdin.

    \b
    FILE is JSON; all three parts may be left out:
      {"if":   [{"key": "leader", "version": 0}],
       "then": [{"put": "leader", "value": "node1"}, {"list": "jobs/"}],
       "else": [{"get": "leader"}]}

    A condition names a key, or a prefix for all keys that start with it, and one of version, revision,
    create_revision, writes, lease and value; "relation" is =, !=, < or >. A step is one of put (with value and perhaps
    lease), get, list, delete and delete_prefix.

    Exit code 1 if the conditions did not hold: then "else" was done.
    """
    content = read_input(None, file, "transaction")
    named = request_id or new_request_id()
    query = {"mode": mode, "timeout_ms": to_ms(timeout), "request_id": named}
    try:
        answer = session.api.send("POST", "/v1/kv", query, content, timeout)
    except CommandError as failed:
        raise with_request_id(failed, named) from failed
    succeeded, results = answer.field("succeeded", bool), answer.objects("results")
    what = "the conditions hold" if succeeded else "the conditions do not hold"
    lines = [what, *(line for result in results for line in _lines(result))]
    session.emit(answer.to_json(), "\n".join(lines))
    return ExitCode.DONE if succeeded else ExitCode.REFUSED


def _lines(result: dict[str, Any]) -> Iterator[str]:
    """What came of a step, for people."""
    if "deleted" in result:
        yield f"deleted: {result['deleted']}"
    elif "forgotten" in result:
        yield "(what was read is not known any more)"
    elif "items" in result:
        yield from (_line(item) for item in result["items"])
        if result.get("more"):
            yield "(and more: vbcast kv list shows all)"
    else:
        yield _line(result)


def _line(key: dict[str, Any]) -> str:
    """A key, for people."""
    name = key.get("key", f"(base64) {key.get('key_b64')}")
    if not key.get("version"):
        return printable(f"{name}: not there")
    value = key.get("value", "(bytes)" if "value_b64" in key else None)
    return printable(f"{name}: version {key['version']}" + ("" if value is None else f"  {value}"))
