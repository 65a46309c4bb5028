"""``vbcast kv lease``."""

from __future__ import annotations

from typing import Any

import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.session import LEASE_ID, CommandSession, Duration, Number, node_command, printable, to_ms
from txvbcast.cli.submit import timeout_option
from txvbcast.config.units import format_duration


class WholeSeconds(Duration):
    """A duration without fractions of a second, as leases have them."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """The seconds that ``value`` says."""
        duration_s = super().convert(value, param, ctx)
        if not duration_s.is_integer():
            self.fail(f"expected whole seconds, got {value}", param, ctx)
        return duration_s


#: The time of a lease.
TTL = WholeSeconds(least_s=1.0)

lease_argument = click.argument("lease_id", type=LEASE_ID, metavar="ID")


@click.group()
def lease() -> None:
    """Leases: keys that go with one are deleted when nobody keeps it alive."""


@lease.command()
@click.argument("ttl", type=TTL)
@click.option(
    "--id", "lease_id", type=Number("a number"), metavar="ID", help="Its id; by default the node chooses one."
)
@timeout_option
@node_command
def grant(session: CommandSession, ttl: float, lease_id: int | None, timeout: float) -> None:
    """Begin a lease that runs out when nobody has kept it for TTL, as 30s; print its id."""
    body = {"ttl_s": int(ttl), "lease": lease_id}
    answer = session.api.send("POST", "/v1/leases", {"timeout_ms": to_ms(timeout)}, body, timeout)
    session.emit(answer.to_json(), str(answer.field("lease", int)))


@lease.command()
@lease_argument
@timeout_option
@node_command
def keep(session: CommandSession, lease_id: int, timeout: float) -> None:
    """Give a lease its full time anew; exit code 1 if it has run out."""
    path = f"/v1/leases/{lease_id}/keep"
    answer = session.api.send("POST", path, {"timeout_ms": to_ms(timeout)}, b"", timeout, changes=False)
    session.emit(answer.to_json(), _line(answer.to_json()))


@lease.command()
@lease_argument
@timeout_option
@node_command
def revoke(session: CommandSession, lease_id: int, timeout: float) -> None:
    """End a lease, and delete its keys; exit code 1 if there is none of that ID."""
    answer = session.api.send("DELETE", f"/v1/leases/{lease_id}", {"timeout_ms": to_ms(timeout)}, wait_s=timeout)
    session.emit(answer.to_json(), f"lease {lease_id}: ended")


@lease.command()
@lease_argument
@timeout_option
@node_command
def show(session: CommandSession, lease_id: int, timeout: float) -> None:
    """Tell how long a lease has still to run, and its keys."""
    answer = session.api.get(f"/v1/leases/{lease_id}", {"timeout_ms": to_ms(timeout)}, timeout)
    keys = [printable(str(key.get("key", f"(base64) {key.get('key_b64')}"))) for key in answer.objects("keys")]
    session.emit(answer.to_json(), "\n".join([_line(answer.to_json()), *keys]))


@lease.command(name="list")
@timeout_option
@node_command
def list_leases(session: CommandSession, timeout: float) -> None:
    """List all leases, the one first that runs out first."""
    answer = session.api.get("/v1/leases", {"timeout_ms": to_ms(timeout)}, timeout)
    leases = answer.objects("leases")
    session.emit(answer.to_json(), "\n".join(map(_line, leases)) or "there are no leases")


def _line(document: dict[str, Any]) -> str:
    """A lease, for people."""
    full_s, left_ms = document.get("ttl_s"), document.get("left_ms")
    if not isinstance(full_s, int) or not isinstance(left_ms, int):
        raise CommandError("not-understood", f"the node says of a lease: {document}")
    return f"lease {document.get('lease')}: {format_duration(left_ms // 1000)} of {format_duration(full_s)} left"
