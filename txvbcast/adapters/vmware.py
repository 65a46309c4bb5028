"""The ``vmware`` adapter: polls VMware Tools for vMotion notifications, and acknowledges them.

VMware Tools forwards ``vm-operation-notification`` RPCs to the host. An application registers once, receives a token,
and uses the token to poll for events. It must acknowledge each ``start`` event, or the host waits until its timeout.
Requests, replies and error messages follow VMware's documentation and public scripts.

vSphere sends notifications only for the operation ``host-migration``, which the adapter reports as a VM change of kind
``migrate_out``. Any other operation would be reported as ``custom``.

Outside a VMware guest, ``vmtoolsd`` 12.2.0 prints nothing and exits with status 1. To test without vSphere, set
``command`` to a substitute such as ``tests/adapters/fake_vmtoolsd.py``.
"""

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred, DeferredList, TimeoutError
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.child import ChildProcess, check_program
from txvbcast.adapters.operation_limit import OperationLimit
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import PlatformAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller, back_off_s
from txvbcast.config.units import format_duration
from txvbcast.core.base.notice import Notice
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink
from txvbcast.node.absence.extension import Extension
from txvbcast.node.absence.policy import VMOTION
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.runtime.files import fixed_draft, replace_file
from txvbcast.runtime.text import quote_output

log = Logger()

#: Maximum size of a reply. Real replies are a few hundred bytes.
REPLY_BYTES_MAX: Final = 64 * 1024

#: Maximum number of consecutive requests in one poll. Each request returns at most one event.
EVENTS_PER_POLL_MAX: Final = 10

#: Maximum number of attempts to acknowledge an event.
ACKNOWLEDGEMENTS_MAX: Final = 5

TOKEN_BYTES_MAX: Final = 4096

#: The expected rest of a migration while it lasts. The stun comes at the end of a copy of unknown length.
LENGTH_S: Final = 60.0


class _Reply(msgspec.Struct, rename="camel"):
    """The host's reply to any RPC. Operation IDs must be integers, because they exceed a float's precision."""

    result: bool
    error_message: str = ""
    unique_token: str = ""
    guaranteed: bool | None = None
    event_type: str = ""
    op_type: str = ""
    op_status: str = ""
    operation_id: int | None = None
    event_gen_time_in_sec: float | None = None
    notification_timeout_in_sec: float = 0.0
    new_notification_timeout_in_sec: float = 0.0


class HostRefused(PlatformUnreachable):
    """The host rejected a request."""


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    read = AdapterOptions(options)
    adapter = VmwareAdapter(
        context,
        command=read.texts("command", ("vmtoolsd", "--cmd")),
        app_name=read.text("app_name", "txvbcast"),
        poll_s=read.duration_s("poll", "1s"),
        timeout_s=read.duration_s("timeout", "5s"),
        margin_s=read.duration_s("margin", "2s", least_s=0.0),
        limit_s=read.duration_s("limit", "30m"),
    )
    read.finish()
    return adapter


@implementer(IChangeAdapter)
class VmwareAdapter(PlatformAdapter):
    """An adapter that polls VMware Tools for notifications of upcoming migrations.

    :param command: the command to run. The RPC is appended as its last argument.
    :param app_name: the application name under which the node registers with the host.
    :param poll_s: the interval between polls.
    :param timeout_s: the time after which a request fails and its process is killed.
    :param margin_s: a safety margin, subtracted from the host's timeout so that the acknowledgement arrives in time.
    :param limit_s: the time after which a migration's absence ends even without an ``end`` event.
    :raises ValueError: ``command`` is empty or contains a NUL character.
    """

    kinds = ("migrate_out", "custom")
    policy = VMOTION

    def __init__(
        self,
        context: AdapterContext,
        command: tuple[str, ...],
        app_name: str,
        poll_s: float,
        timeout_s: float,
        margin_s: float,
        limit_s: float = 1800.0,
    ) -> None:
        if not command or any("\0" in word for word in command):
            raise ValueError("command: expected a program and its arguments")
        self._reactor = context.timeouts
        self._disk = DiskCalls(context.reactor)
        self._command = command
        self._app_name = app_name
        self._poll_s = poll_s
        self._timeout_s = timeout_s
        self._margin_s = margin_s
        self._limit = OperationLimit(limit_s, context.timeouts.seconds)
        self._estimates_s = context.estimates_s
        self._token_path = context.data_dir / "vmware.token"
        self._token = ""
        self._children: set[ChildProcess] = set()
        self._acknowledging: set[Deferred[None]] = set()
        self._poller: Poller | None = None

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        # Each request has its own timeout with a more specific message. The poll's timeout only guards against bugs.
        poll_timeout_s = self._timeout_s * (EVENTS_PER_POLL_MAX + 2)
        self._poller = Poller(self._reactor, self._poll, self._poll_s, poll_timeout_s, sink.lost)
        self._poller.start()

    def stop(self) -> Deferred[None] | None:
        """Stop polling. The node stays registered with the host, and reuses its token at the next start."""
        if self._poller is not None:
            self._poller.stop()
            self._poller = None
        for acknowledging in tuple(self._acknowledging):
            acknowledging.cancel()
        return DeferredList([child.ended() for child in self._children]).addCallback(lambda _: None)

    def extension(self, source_id: str, notice: Notice, is_connected: bool) -> Extension | None:
        """Extend a migration for as long as the host responds without reporting its end."""
        return Extension.ahead(self._length_s) if is_connected else None

    @property
    def _length_s(self) -> float:
        return max(LENGTH_S, 2 * self._poll_s, self._estimates_s().get("migrate_out", 0.0))

    # --- requests ------------------------------------------------------------------------

    async def _poll(self) -> None:
        await self._disk.run(lambda: check_program(self._command[0]))
        self._token = self._token or await self._disk.run(lambda: _read_token(self._token_path))
        self._token = self._token or await self._register()
        for _ in range(EVENTS_PER_POLL_MAX):
            if not await self._check_for_event():
                break
        self._limit.enforce(self._sink, self._sink.in_progress())
        self._sink.connected(f"the VMware host through {self._command[0]}, as {self._app_name!r}")

    async def _check_for_event(self) -> bool:
        try:
            reply = await self._call("check-for-event", {"uniqueToken": self._token})
        except HostRefused as error:
            if "token" not in str(error).lower():
                raise
            # The host rejected the token. Keep it until registration yields a new token, as it may become valid again.
            self._token = await self._register()
            return True
        if reply.event_type:
            self._on_event(reply)
        return bool(reply.event_type)

    async def _register(self) -> str:
        # The token is issued only once and a VM can register few applications, so first check that it can be saved.
        await self._in_thread(Path.write_bytes, fixed_draft(self._token_path), b"")
        wanted = {"appName": self._app_name, "notificationTypes": ["sla-miss"]}
        reply = await self._call("register", wanted)
        if not reply.unique_token:
            raise PlatformUnreachable("the host accepted the registration but returned no token")
        await self._in_thread(replace_file, self._token_path, reply.unique_token.encode())
        log.info(
            "registered with the host as {name!r}: notification timeout {wait_s} s (timeout guaranteed: {guaranteed})",
            name=self._app_name,
            wait_s=reply.notification_timeout_in_sec,
            guaranteed=reply.guaranteed,
        )
        return reply.unique_token

    async def _in_thread(self, write: Any, path: Path, content: bytes) -> None:
        """Write a file in a thread, so that a slow disk does not block the reactor."""
        try:
            await self._disk.run(lambda: write(path, content))
        except OSError as error:
            raise PlatformUnreachable(f"cannot save the token in {path}: {error.strerror}") from error

    async def _call(self, rpc: str, parameters: Mapping[str, object]) -> _Reply:
        """Run the command to make one RPC, and return the reply.

        :raises PlatformUnreachable: there was no valid reply in time.
        :raises HostRefused: the host rejected the request.
        """
        output = bytearray()
        child = ChildProcess(
            self._reactor, [*self._command, f"vm-operation-notification.{rpc} {json.dumps(parameters)}"],
            lambda data: output.extend(data) if len(output) <= REPLY_BYTES_MAX else child.kill(),
        )  # fmt: skip
        child.start()
        self._children.add(child)
        child.ended().addCallback(lambda _: self._children.discard(child))
        program = f"{self._command[0]!r} ({rpc})"
        try:
            ended = await child.ended().addTimeout(self._timeout_s, self._reactor)
        except TimeoutError as error:
            raise PlatformUnreachable(f"{program} did not respond within {format_duration(self._timeout_s)}") from error
        if len(output) > REPLY_BYTES_MAX:
            raise PlatformUnreachable(f"{program} printed more than {REPLY_BYTES_MAX} bytes")
        # A rejection arrives either on stderr with a non-zero exit code, or on stdout with exit code 0.
        reply = _decode(bytes(output)) or _decode(ended.last_error_line.encode())
        if reply is None and not output and not ended.last_error_line:
            raise PlatformUnreachable(f"{program} printed nothing; {ended}; is this machine a VMware guest?")
        if reply is None:
            printed = f"{bytes(output[:80])!r}; {ended}"
            raise PlatformUnreachable(quote_output(f"{program} printed an invalid reply", printed))
        if not reply.result:
            raise HostRefused(
                f"the request from {program} was rejected by the host: {reply.error_message or 'no reason given'}"
            )
        return reply

    # --- events --------------------------------------------------------------------------

    def _on_event(self, reply: _Reply) -> None:
        if reply.event_type == "timeout-change":
            log.info(
                "the host's notification timeout changed from {before_s} s to {wait_s} s",
                wait_s=reply.new_notification_timeout_in_sec,
                before_s=reply.notification_timeout_in_sec,
            )
        elif reply.event_type not in ("start", "end") or reply.operation_id is None:
            log.warn("ignoring an unknown or invalid event from the host: {reply}", reply=reply)
        elif reply.event_type == "start":
            self._on_start(reply, reply.operation_id)
        else:
            # No sequence number: this event comes from the destination host, whose clock differs from the source's.
            self._sink.end(str(reply.operation_id), "done" if reply.op_status == "success" else "failed")

    def _on_start(self, reply: _Reply, operation_id: int) -> None:
        kind = "migrate_out" if reply.op_type == "host-migration" else "custom"
        hold_s = max(0.0, _left_s(reply) - self._margin_s)
        facts = {"operation": reply.op_type, "expected_s": self._length_s}
        clearance = self._sink.begin(kind, facts, str(operation_id), hold_s > 0, hold_s=hold_s)
        clearance.addCallback(lambda _: self._begin_acknowledging(operation_id))

    def _begin_acknowledging(self, operation_id: int) -> None:
        if self._poller is None:  # the clearance arrived after the adapter was stopped
            return
        acknowledging = Deferred.fromCoroutine(self._acknowledge(operation_id))
        self._acknowledging.add(acknowledging)
        acknowledging.addErrback(lambda failure: failure.trap(CancelledError))
        acknowledging.addErrback(lambda failure: log.failure("unexpected error while acknowledging", failure))
        acknowledging.addBoth(lambda _: self._acknowledging.discard(acknowledging))

    async def _acknowledge(self, operation_id: int) -> None:
        """Acknowledge a migration notification, so that the host can proceed.

        Failed attempts are retried only a few times, because the host proceeds anyway after its timeout.
        """
        for attempt in range(ACKNOWLEDGEMENTS_MAX):
            try:
                await self._call("ack-event", {"operationId": operation_id, "uniqueToken": self._token})
                return
            except PlatformUnreachable as error:
                log.warn("failed to acknowledge operation {id}: {error}", id=operation_id, error=error)
            await deferLater(self._reactor, back_off_s(attempt))


def _left_s(reply: _Reply) -> float:
    """Return the number of seconds for which the host will still wait for an acknowledgement.

    If the host's and the guest's clocks disagree too much to calculate this, return the host's full timeout.
    """
    if reply.event_gen_time_in_sec is None:
        return reply.notification_timeout_in_sec
    passed_s = time.time() - reply.event_gen_time_in_sec
    if not 0 <= passed_s <= reply.notification_timeout_in_sec:
        passed_s = 0.0
    return reply.notification_timeout_in_sec - passed_s


def _decode(text: bytes) -> _Reply | None:
    try:
        return msgspec.json.decode(text, type=_Reply)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None


def _read_token(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return file.read(TOKEN_BYTES_MAX).decode("utf-8", "replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise PlatformUnreachable(f"cannot read the token from {path}: {error.strerror}") from error
