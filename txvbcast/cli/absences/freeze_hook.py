"""``vbcast hook freeze``, ``thaw`` and ``freezeFail``: announce the freeze of a backup or a quiesced VM snapshot.

Guest agents fail a backup if their hook fails, so these commands report every error as a warning and exit with 0.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import click

from txvbcast.admin_client.announcing import post_announcement
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.local_node import local_nodes
from txvbcast.cli.absences.hook_syslog import log_warning
from txvbcast.cli.connection.failover import apis
from txvbcast.cli.session import DURATION, NODE_VARIABLE, Duration, to_ms
from txvbcast.config.units import format_duration
from txvbcast.runtime.text import printable

#: The source of the hook's absences, by which ``thaw`` finds them.
SOURCE: Final = "freeze-hook"
#: The fields of every hook's announcement: it takes no vote, and does not wait for guests that are only being copied.
HOOK_FLAGS: Final = {"keep_vote": True, "during_copies": True}
#: The time that a node gets to respond, in addition to the wait for an absence slot. With the default wait, the total
#: is below the 30 s that Velero and Azure Backup allow.
RESPONSE_S: Final = 7.0

_node_option: Final = click.option(
    "--node",
    metavar="HOST:PORT",
    help=f"HTTP addresses of the nodes that are frozen (A,B). Default: ${NODE_VARIABLE}, or all on this machine.",
)


@click.command(short_help="Announce that a backup is about to freeze this machine.")
@click.option("--wait", type=DURATION, default="20s", show_default=True, help="Time to wait for an absence slot.")
@click.option("--expect", type=Duration(1.0), default="1m", show_default=True, help="Expected time until the thaw.")
@_node_option
def freeze(wait: float, expect: float, node: str | None) -> None:
    """Announce that a backup or a VM snapshot is about to freeze this machine.

    While another member is absent, the command waits up to --wait, so that simultaneous backups freeze one node after
    the other. It then announces regardless. A repeated call extends the absence.

    Always exits with 0. Problems go to stderr and syslog. vbcast platform setup makes the QEMU guest agent and VMware
    Tools run this command.
    """
    _on_each_node(node, partial(_announce, wait_s=wait, expect_s=expect), wait + RESPONSE_S)


@click.command()
@_node_option
def thaw(node: str | None) -> None:
    """End the absence of vbcast hook freeze, if there is one. Always exits with 0."""
    _on_each_node(node, partial(_end, outcome="done"), 2 * RESPONSE_S)


@click.command(name="freezeFail")
@_node_option
def freeze_fail(node: str | None) -> None:
    """Like thaw, but record that the freeze failed."""
    _on_each_node(node, partial(_end, outcome="failed"), 2 * RESPONSE_S)


def _announce(api: Api, wait_s: float, expect_s: float) -> None:
    until_s = time.monotonic() + wait_s
    for change in _own_changes(api):
        with suppress(CommandError):  # it has just expired
            api.send("PATCH", f"/v1/inactive/{change['change_id']}", body={"expected_ms": to_ms(expect_s)})
            return
    is_alone = len(api.get("/v1/status", wait_s=RESPONSE_S).objects("members")) == 1  # no slot can become free
    wait_ms = 1 if is_alone else max(to_ms(until_s - time.monotonic()), 1)
    # Unlike expected_ms, this fact yields to a longer learned duration, and is capped at inactivity.max.
    body = {"kind": "snapshot", "source": SOURCE, "facts": {"expected_s": expect_s}, "wait_ms": wait_ms}
    response = post_announcement(api, {**body, **HOOK_FLAGS}, wait_s + RESPONSE_S).to_json()
    if not (response.get("confirmed") or response.get("has_turn") or is_alone):
        _warn(f"the freeze is announced, but not confirmed: {response.get('unsafe') or 'the cluster did not respond'}")


def _end(api: Api, outcome: str) -> None:
    try:
        api.send("DELETE", "/v1/inactive", {"source": SOURCE, "outcome": outcome}, wait_s=RESPONSE_S)
    except CommandError:  # older versions end an absence only by its number
        for change in _own_changes(api):
            api.send("DELETE", f"/v1/inactive/{change['change_id']}", {"outcome": outcome})


def _own_changes(api: Api) -> list[dict[str, Any]]:
    changes = api.get("/v1/inactive", wait_s=RESPONSE_S).objects("changes")
    return [each for each in changes if each.get("source") == SOURCE and each.get("outcome") is None]


def _on_each_node(node: str | None, call: Callable[[Api], None], limit_s: float) -> None:
    """Run ``call`` for all nodes at once, and return after ``limit_s`` at the latest."""
    until_s = time.monotonic() + limit_s
    root_node, _ = click.get_current_context().find_object(tuple) or (None, False)
    try:
        given = node or root_node or os.environ.get(NODE_VARIABLE)
        nodes = apis(given) if given else [Api(f"http://{each}", checks_owner=True) for each in local_nodes()]
    except (CommandError, ValueError) as error:
        _warn(str(error))
        return
    if not nodes:
        _warn("no node is running on this machine")

    def run(api: Api) -> None:
        try:
            call(api)
        except CommandError as failed:
            _warn(failed.message)

    threads = [threading.Thread(target=run, args=[api], name=api.url, daemon=True) for api in nodes]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until_s - time.monotonic()))
        if thread.is_alive():
            _warn(f"{thread.name} did not respond within {format_duration(limit_s)}")


def _warn(text: str) -> None:
    """Write a warning to stderr and to syslog, because guest agents discard the output of their hooks."""
    line = f"vbcast hook: {printable(text)}"
    log_warning(line)
    with suppress(OSError):
        os.write(2, f"{line}\n".encode(errors="replace"))  # unbuffered, so that a failure cannot change the exit code
