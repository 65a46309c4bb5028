"""Notify systemd of the process's state with the sd_notify(3) protocol.

Without systemd, nothing is sent. A reactor timer feeds the watchdog, so systemd terminates a process whose event loop
has stalled.

systemd's clock may count a pause of the whole machine, and then its watchdog expires before the node can feed it. The
unit therefore sets a long watchdog timeout, and a thread triggers the watchdog earlier. That thread is paused with the
event loop, so it can tell a hang from a pause.
"""

import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from txvbcast.runtime.callbacks import periodic
from txvbcast.runtime.threads import start_thread

#: The delay before resending a notification when systemd's socket buffer is full.
RETRY_DELAY_S: Final = 0.1
#: The longest interval between keep-alive notifications. The time since the last one counts towards a pause.
FEED_INTERVAL_S_MAX: Final = 30.0
#: The environment variable that holds the seconds of running time after which a stalled event loop counts as hung.
HANG_VARIABLE: Final = "VBCAST_HANG_SECONDS"
#: The number of checks into which that time is divided. A pause of any length counts as one.
HANG_CHECKS: Final = 20
#: The interval at which a starting node checks whether it needs more time.
EXTEND_INTERVAL_S: Final = 1.0
#: The time that is left for the start after an extension. It equals the unit's ``TimeoutStartSec``, because the whole
#: replay of the log may still follow. An extension never shortens a longer timeout.
START_EXTENSION_S: Final = 600


class Supervisor:
    """The notification channel to the systemd instance that started this process, if any.

    :param reactor: an IReactorTime provider.
    :param environment: the process environment, which holds systemd's variables.
    """

    log = Logger()

    def __init__(self, reactor: Any, environment: Mapping[str, str] = os.environ) -> None:
        self._reactor = reactor
        self._address = environment.get("NOTIFY_SOCKET", "")
        self._watchdog_s = _watchdog_s(environment)
        self._feeding = periodic(reactor, self._send, "WATCHDOG=1")
        self._extending: LoopingCall | None = None
        hang_s = environment.get(HANG_VARIABLE, "")
        self._hang_s = int(hang_s) if hang_s.isdecimal() else 0

    def feed(self) -> None:
        """Start sending keep-alive notifications to systemd's watchdog, at least twice per watchdog timeout."""
        if self._address and self._watchdog_s and not self._feeding.running:
            self._feeding.start(min(self._watchdog_s / 2, FEED_INTERVAL_S_MAX))
            if self._hang_s:
                start_thread(threading.Thread(target=self._trigger_when_hung, name="txvbcast-hang", daemon=True))

    def _trigger_when_hung(self) -> None:
        served, missed = threading.Event(), 0
        while missed < HANG_CHECKS:
            if not missed:
                served.clear()
                self._reactor.callFromThread(served.set)
            time.sleep(self._hang_s / HANG_CHECKS)
            missed = 0 if served.is_set() else missed + 1
        self.log.critical(
            "the event loop has not run for {hang_s} s; asking systemd to end the node", hang_s=self._hang_s
        )
        while not self._send("WATCHDOG=trigger"):
            time.sleep(RETRY_DELAY_S)

    def extend_start(self, is_needed: Callable[[], bool]) -> None:
        """Extend systemd's start timeout whenever ``is_needed`` returns True, until :meth:`end_start`."""

        def extend() -> None:
            if is_needed():
                self._send(f"EXTEND_TIMEOUT_USEC={START_EXTENSION_S * 1_000_000}")

        if self._address:
            self._extending = periodic(self._reactor, extend)
            self._extending.start(EXTEND_INTERVAL_S)

    def end_start(self) -> None:
        """Send no further extension, because systemd would apply it to the watchdog or to the stop timeout."""
        if self._extending is not None and self._extending.running:
            self._extending.stop()

    def expect_pause(self, pause_s: float) -> None:
        """Extend the configured watchdog timeout by ``pause_s`` seconds. Pass 0 to restore it."""
        if self._feeding.running:
            self.notify(f"WATCHDOG_USEC={round((self._watchdog_s + pause_s) * 1e6)}")

    def notify(self, state: str) -> None:
        """Send a notification such as ``READY=1`` to systemd, and retry while the socket buffer is full."""
        if self._address and not self._send(state):
            self._reactor.callLater(RETRY_DELAY_S, self.notify, state)

    def _send(self, state: str) -> bool:
        """Send one datagram. Return False if it should be retried."""
        name = f"\0{self._address[1:]}" if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            try:
                sender.sendto(state.encode(), name)
            except BlockingIOError:
                return False
            except OSError as error:
                self.log.warn("failed to send {state} to systemd: {error}", state=state, error=error)
        return True


def _watchdog_s(environment: Mapping[str, str]) -> float:
    """Return this process's watchdog timeout, or 0 if the watchdog is disabled (see sd_watchdog_enabled(3))."""
    allowed_us, process = environment.get("WATCHDOG_USEC", ""), environment.get("WATCHDOG_PID", "")
    if not allowed_us.isdecimal() or process not in ("", str(os.getpid())):
        return 0.0
    return int(allowed_us) / 1e6
