"""``vbcast kv lock``: run a command while holding a distributed lock."""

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
from txvbcast.cli.kv.watch import RETRY_S, KeyEvents
from txvbcast.cli.session import DURATION, CommandSession, node_command, printable, text_argument
from txvbcast.cli.submit import new_request_id
from txvbcast.cli.subprocesses import CommandRun
from txvbcast.config.units import format_duration
from txvbcast.runtime.threads import wait_interruptibly


@attrs.frozen
class LockPosition:
    """A key's position in the queue for a lock. The key that was created first holds the lock.

    :ivar token: the revision at which the key was created.
    :ivar before: the key directly ahead in the queue, or None if this key holds the lock.
    :ivar seq: the log position at which the queue was read.
    """

    token: int
    before: Mapping[str, Any] | None
    seq: int


class CommandLock:
    """A lock implemented as a leased key under the lock's name. It is compatible with ``etcdctl lock``."""

    def __init__(self, nodes: Failover, name: str, lease: RenewedLease) -> None:
        self._nodes = nodes
        self._name = name
        self._lease = lease
        self.key = f"{name}/{lease.id:x}"

    def acquire(self, wait_s: float | None) -> int:
        """Wait for the lock, and return its fencing token.

        :raises CommandError: if the lock is not free within ``wait_s``, or the lease is lost.
        """
        until_s = None if wait_s is None else time.monotonic() + wait_s
        put = {"put": self.key, "value": f"{socket.gethostname()}, process {os.getpid()}", "lease": self._lease.id}
        position = self._position([{"key": self.key, "version": 0}], [put])
        while position.before is not None:
            left_s = None if until_s is None else until_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise self._taken(position.before, wait_s or 0.0)
            self._wait(str(position.before["key"]), position.seq + 1, left_s)
            position = self._position([], [])
        return position.token

    def _position(self, conditions: Sequence[Mapping[str, Any]], steps: Sequence[Mapping[str, Any]]) -> LockPosition:
        """Run a transaction that lists the lock's queue, and return this client's position in the queue.

        If ``conditions`` hold, the transaction first runs the operations in ``steps``.
        """
        list_queue = {"list": f"{self._name}/"}
        body = {"if": conditions, "then": [*steps, list_queue], "else": [list_queue]}
        query = {"request_id": new_request_id()}
        response = self._nodes.call(lambda api: api.send("POST", "/v1/kv", query, body))
        return self._read(response)

    def _read(self, response: ApiResponse) -> LockPosition:
        listed = response.objects("results")[-1]
        if listed.get("more"):
            raise CommandError(
                "overloaded", f"too many clients are waiting for the lock {self._name!r}: try again later"
            )
        created = {item["create_revision"]: item for item in listed["items"]}
        token = next((revision for revision, item in created.items() if item.get("key") == self.key), None)
        if token is None:
            raise CommandError(
                "aborted",
                f"cannot acquire lock {self._name!r}: {self._lease.lost or 'the lease has expired or was revoked'}",
            )
        before = max((revision for revision in created if revision < token), default=None)
        return LockPosition(token, None if before is None else created[before], response.field("seq", int))

    def _taken(self, holder: Mapping[str, Any], wait_s: float) -> CommandError:
        who = holder.get("value") or f"the key {holder.get('key')}"
        fields = {"lock": self._name, "holder": who}
        waited = f" after {format_duration(wait_s)}" if wait_s else ""
        return CommandError(
            "aborted", f"the lock {self._name!r} is not free{waited}: {who} is ahead in the queue", fields
        )

    def _wait(self, key: str, first: int, left_s: float | None) -> None:
        """Watch ``key`` from seq ``first`` until it may have been deleted, the lease is lost, or the wait times out."""
        over = threading.Event()

        def follow() -> None:
            try:
                for event in KeyEvents(self._nodes.api, key, first):
                    changes = event.get("changes", [{"key": key}])  # after a gap, check the key again
                    if any(change.get("key") == key and not change.get("version") for change in changes):
                        break
            except CommandError:
                time.sleep(RETRY_S)
            over.set()

        threading.Thread(target=follow, daemon=True).start()
        self._lease.when_lost(over.set)
        wait_interruptibly(over, left_s)


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "--ttl", type=TTL, default="20s", show_default=True, help="Time after which a dead holder's lock is released."
)
@click.option("--wait", type=DURATION, metavar="DURATION", help="Time to wait for the lock. Default: no limit.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@node_command
def lock(session: CommandSession, name: str, command: tuple[str, ...], ttl: float, wait: float | None) -> int:
    """Run CMD while holding the lock NAME.

    Exits with CMD's exit code if CMD ran, and with 1 if the lock was not free in time. CMD gets SIGTERM if the lock is
    lost. With --json, CMD's output goes to stderr.

    A lock alone does not guarantee mutual exclusion: a paused machine can lose the lock and later resume as if it still
    held it. CMD therefore gets a fencing token in $VBCAST_LOCK_TOKEN, which increases with each holder. Send the token
    with every request, and make the receiver reject tokens lower than the highest it has seen. For writes to the
    key-value store, add the condition that the key in $VBCAST_LOCK_KEY still exists: see vbcast kv txn.
    """
    name, command = text_argument(name, "name of the lock"), _without_dashes(command)
    if not name:
        raise click.UsageError("the name of the lock is empty")
    with RenewedLease(session.nodes, ttl) as lease:
        signal.signal(signal.SIGTERM, _end)
        held = CommandLock(session.nodes, name, lease)
        token = held.acquire(wait)
        environment = {"VBCAST_LOCK_KEY": held.key, "VBCAST_LOCK_TOKEN": str(token)}
        run = CommandRun(command, session.json, environment)
        lease.when_lost(run.end)
        code = run.run()
    if lease.lost:
        click.echo(f"vbcast: the lock {printable(name)} was lost while the command ran: {lease.lost}", err=True)
    if session.json:
        document = {"lock": name, "key": held.key, "token": token, "lost": lease.lost}
        session.emit({**document, "command": list(command), "exit_code": code}, "")
    return code


def _without_dashes(command: tuple[str, ...]) -> tuple[str, ...]:
    """Strip the leading ``--``, which click leaves in place because it stops parsing at the lock's name.

    :raises click.UsageError: if the command is missing or starts with an option.
    """
    if command[0] != "--" and command[0].startswith("-"):
        raise click.UsageError(f"the option {command[0]} follows the lock name: put options before the name")
    words = command[1:] if command[0] == "--" else command
    if not words:
        raise click.UsageError("the command is missing after --")
    return words


def _end(number: int, frame: FrameType | None) -> NoReturn:
    """Handle SIGTERM by raising SystemExit, so that this process removes its key from the lock's queue."""
    sys.exit(128 + number)
