"""``vbcast kv lock``."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any, NoReturn

import attrs
import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.failover import Failover
from txvbcast.cli.http_client import ApiResponse
from txvbcast.cli.kv.keepalive import RenewedLease
from txvbcast.cli.kv.lease import TTL
from txvbcast.cli.kv.watch import AGAIN_S, KeyEvents
from txvbcast.cli.session import DURATION, CommandSession, node_command, printable, text_argument
from txvbcast.cli.submit import new_request_id
from txvbcast.cli.subprocesses import CommandRun
from txvbcast.config.units import format_duration
from txvbcast.runtime.threads import wait_interruptibly


@attrs.frozen
class LockPosition:
    """That of a key among all that wait for a lock: the first one created has it.

    :ivar token: the revision at which the key was created.
    :ivar before: the key that has to go before; None: there is none.
    :ivar seq: the entry of the log as of which that is so.
    """

    token: int
    before: Mapping[str, Any] | None
    seq: int


class CommandLock:
    """A key with a lease, below the name of the lock: as ``etcdctl lock`` has it, so both respect each other."""

    def __init__(self, nodes: Failover, name: str, lease: RenewedLease) -> None:
        self._nodes = nodes
        self._name = name
        self._lease = lease
        self.key = f"{name}/{lease.id:x}"

    def take(self, wait_s: float | None) -> int:
        """Wait for the lock; its fencing token.

        :raises CommandError: somebody else has it for longer than ``wait_s``, or the lease was lost.
        """
        until_s = None if wait_s is None else time.monotonic() + wait_s
        put = {"put": self.key, "value": f"{socket.gethostname()}, process {os.getpid()}", "lease": self._lease.id}
        place = self._place([{"key": self.key, "version": 0}], [put])
        while place.before is not None:
            left_s = None if until_s is None else until_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise self._taken(place.before, wait_s or 0.0)
            self._wait(str(place.before["key"]), place.seq + 1, left_s)
            place = self._place([], [])
        return place.token

    def _place(self, conditions: Sequence[Mapping[str, Any]], steps: Sequence[Mapping[str, Any]]) -> LockPosition:
        """Do ``steps`` if the conditions hold, and look where this key stands."""
        look = {"list": f"{self._name}/"}
        body = {"if": conditions, "then": [*steps, look], "else": [look]}
        query = {"request_id": new_request_id()}
        answer = self._nodes.ask(lambda api: api.send("POST", "/v1/kv", query, body))
        return self._read(answer)

    def _read(self, answer: ApiResponse) -> LockPosition:
        listed = answer.objects("results")[-1]
        if listed.get("more"):
            raise CommandError("overloaded", f"too many wait for the lock {self._name!r}: try again later")
        created = {item["create_revision"]: item for item in listed["items"]}
        token = next((revision for revision, item in created.items() if item.get("key") == self.key), None)
        if token is None:
            raise CommandError(
                "aborted", f"the lock {self._name!r} was not got: {self._lease.lost or 'the lease has ended'}"
            )
        before = max((revision for revision in created if revision < token), default=None)
        return LockPosition(token, None if before is None else created[before], answer.field("seq", int))

    def _taken(self, holder: Mapping[str, Any], wait_s: float) -> CommandError:
        who = holder.get("value") or f"the key {holder.get('key')}"
        facts = {"lock": self._name, "holder": who}
        waited = f" after {format_duration(wait_s)}" if wait_s else ""
        return CommandError("aborted", f"the lock {self._name!r} is not free{waited}: {who} is before", facts)

    def _wait(self, key: str, first: int, left_s: float | None) -> None:
        """Return when ``key`` may be gone since the entry ``first``, the lease is lost, or the time is over."""
        over = threading.Event()

        def follow() -> None:
            try:
                for event in KeyEvents(self._nodes.api, key, first):
                    changes = event.get("changes", [{"key": key}])  # a gap says nothing of it: look again
                    if any(change.get("key") == key and not change.get("version") for change in changes):
                        break
            except CommandError:
                time.sleep(AGAIN_S)
            over.set()

        threading.Thread(target=follow, daemon=True).start()
        self._lease.when_lost(over.set)
        wait_interruptibly(over, left_s)


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--ttl", type=TTL, default="20s", show_default=True, help="So long after its holder has died the lock is free."
)
@click.option("--wait", type=DURATION, metavar="DURATION", help="How long to wait for the lock; default: for ever.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@node_command
def lock(session: CommandSession, name: str, command: tuple[str, ...], ttl: float, wait: float | None) -> int:
    """Run CMD while nobody else has the lock NAME.

    Exits with CMD's own code if it ran; 1 if the lock was not free in time. CMD gets SIGTERM when the lock is lost.
    With --json CMD's output goes to stderr.

    A lock alone makes nothing safe: a machine that is stopped loses it, and goes on later as if it had it. So CMD
    finds a number in $VBCAST_LOCK_TOKEN that is higher for each holder. Have it send that with whatever it does, and
    have the receiver refuse lower numbers than it has seen. Changes of keys can have the condition that the key in
    $VBCAST_LOCK_KEY is still there: see vbcast kv txn.
    """
    name, command = text_argument(name, "name of the lock"), _without_dashes(command)
    if not name:
        raise click.UsageError("the name of the lock is empty")
    with RenewedLease(session.nodes, ttl) as lease:
        signal.signal(signal.SIGTERM, _end)
        held = CommandLock(session.nodes, name, lease)
        token = held.take(wait)
        told = {"VBCAST_LOCK_KEY": held.key, "VBCAST_LOCK_TOKEN": str(token)}
        run = CommandRun(command, session.json, told)
        lease.when_lost(run.end)
        code = run.run()
    if lease.lost:
        click.echo(f"vbcast: the lock {printable(name)} was lost while the command ran: {lease.lost}", err=True)
    if session.json:
        document = {"lock": name, "key": held.key, "token": token, "lost": lease.lost}
        session.emit({**document, "command": list(command), "exit_code": code}, "")
    return code


def _without_dashes(command: tuple[str, ...]) -> tuple[str, ...]:
    """The command behind the two dashes, which click leaves there: it stops reading at the name of the lock.

    :raises click.UsageError: there is none, or an option of this command stands there.
    """
    if command[0] != "--" and command[0].startswith("-"):
        raise click.UsageError(f"{command[0]} stands behind the name of the lock: options go before it")
    words = command[1:] if command[0] == "--" else command
    if not words:
        raise click.UsageError("the command is missing behind --")
    return words


def _end(number: int, frame: FrameType | None) -> NoReturn:
    """SIGTERM while this process waits: let go of the place among those who wait, as Ctrl-C does."""
    sys.exit(128 + number)
