"""``vbcast kv lease``: grant, renew, revoke and inspect leases."""

from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.session import LEASE_ID, CommandSession, Duration, Number, node_command, to_ms
from txvbcast.cli.submit import timeout_option
from txvbcast.config.units import format_duration
from txvbcast.runtime.text import printable


class WholeSeconds(Duration):
    """A click parameter type for a duration in whole seconds, as lease TTLs require."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse ``value`` into seconds, and reject fractions."""
        duration_s = super().convert(value, param, ctx)
        if not duration_s.is_integer():
            self.fail(f"expected whole seconds, got {value}", param, ctx)
        return duration_s


#: The parameter type of a lease's time to live.
TTL = WholeSeconds(least_s=1.0)

lease_argument = click.argument("lease_id", type=LEASE_ID, metavar="ID")


@click.group()
def lease() -> None:
    """Manage leases, which delete their keys on expiry."""


@lease.command()
@click.argument("ttl", type=TTL)
@click.option("--id", "lease_id", type=Number("a number"), metavar="ID", help="Lease id. Default: chosen by the node.")
@timeout_option
@node_command
def grant(session: CommandSession, ttl: float, lease_id: int | None, timeout: float) -> None:
    """Grant a lease and print its id.

    The lease expires unless it is renewed within TTL, a duration such as 30s.
    """
    body = {"ttl_s": int(ttl), "lease": lease_id}
    response = session.nodes.send("POST", "/v1/leases", {"timeout_ms": to_ms(timeout)}, body, timeout)
    session.emit(response.to_json(), str(response.field("lease", int)))


@lease.command(name="keep-alive")
@lease_argument
@timeout_option
@node_command
def keep_alive(session: CommandSession, lease_id: int, timeout: float) -> None:
    """Renew a lease once, resetting it to its full TTL.

    Exits with 1 if the lease has expired.
    """
    path = f"/v1/leases/{lease_id}/keep"
    response = session.nodes.send("POST", path, {"timeout_ms": to_ms(timeout)}, b"", timeout, changes=False)
    session.emit(response.to_json(), _line(response.to_json()))


@lease.command()
@lease_argument
@timeout_option
@node_command
def revoke(session: CommandSession, lease_id: int, timeout: float) -> None:
    """Revoke a lease and delete its keys.

    Exits with 1 if the lease does not exist.
    """
    response = session.nodes.send("DELETE", f"/v1/leases/{lease_id}", {"timeout_ms": to_ms(timeout)}, wait_s=timeout)
    session.emit(response.to_json(), f"lease {lease_id}: revoked")


@lease.command()
@lease_argument
@timeout_option
@node_command
def show(session: CommandSession, lease_id: int, timeout: float) -> None:
    """Show a lease's remaining time and its keys."""
    response = session.nodes.get(f"/v1/leases/{lease_id}", {"timeout_ms": to_ms(timeout)}, timeout)
    keys = [printable(str(key.get("key", f"(base64) {key.get('key_b64')}"))) for key in response.objects("keys")]
    session.emit(response.to_json(), "\n".join([_line(response.to_json()), *keys]))


@lease.command(name="list")
@timeout_option
@node_command
def list_leases(session: CommandSession, timeout: float) -> None:
    """List all leases, soonest expiry first."""
    response = session.nodes.get("/v1/leases", {"timeout_ms": to_ms(timeout)}, timeout)
    leases = response.objects("leases")
    session.emit(response.to_json(), "\n".join(map(_line, leases)) or "there are no leases")


def _line(document: dict[str, Any]) -> str:
    """Format a lease as one line of text."""
    full_s, left_ms = document.get("ttl_s"), document.get("left_ms")
    if not isinstance(full_s, int) or not isinstance(left_ms, int):
        raise CommandError("not-understood", f"unexpected lease description from the node: {document}")
    return f"lease {document.get('lease')}: {format_duration(left_ms // 1000)} of {format_duration(full_s)} left"
