"""Run the watcher's reactor until a signal stops it."""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    LogLevel,
    LogLevelFilterPredicate,
    globalLogBeginner,
)
from twisted.python.failure import Failure

from txvbcast.adapters.libvirt.adapter import LibvirtAdapter
from txvbcast.adapters.libvirt.settings import watcher_settings
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.daemon.log_lines import as_text
from txvbcast.monotonic import use_monotonic_time
from txvbcast.watcher.cluster import WatchedCluster, in_thread
from txvbcast.watcher.guests import WatchedGuests
from txvbcast.watcher.sources import LIBVIRT, host_label
from txvbcast.watcher.startup import check_cluster


def run(nodes: Sequence[Api], uri: str, pairs: Mapping[str, str]) -> ExitCode:
    """Watch libvirt until SIGTERM or SIGINT arrives. Stopping ends no absence, because its guest may still be paused.

    :param pairs: the member that runs in each guest.
    :raises CommandError: if the cluster rejects the credentials or a member.
    """
    from twisted.internet import reactor as installed

    reactor: Any = installed
    use_monotonic_time(reactor)
    _log_to_stderr()
    results: list[Failure | ExitCode] = []

    def stop(result: Failure | ExitCode) -> None:
        results.append(result)
        if len(results) == 1:
            reactor.stop()

    def start() -> None:
        signal.signal(signal.SIGINT, lambda *_: reactor.callFromThread(stop, ExitCode.INTERRUPTED))
        signal.signal(signal.SIGTERM, lambda *_: reactor.callFromThread(stop, ExitCode.DONE))
        Deferred.fromCoroutine(_watch(reactor, nodes, uri, pairs)).addErrback(stop)

    reactor.callWhenRunning(start)
    reactor.run()
    result = results[0] if results else ExitCode.DONE
    if isinstance(result, Failure):
        result.raiseException()
    return result


async def _watch(reactor: Any, nodes: Sequence[Api], uri: str, pairs: Mapping[str, str]) -> None:
    cluster = WatchedCluster(nodes, reactor, partial(in_thread, reactor))
    await check_cluster(cluster, pairs.values())
    guests = WatchedGuests(cluster, LIBVIRT, host_label(socket.gethostname(), uri), pairs)
    for guest, sink in guests.sinks.items():
        adapter = LibvirtAdapter(watcher_settings(uri, guest), reactor)
        adapter.start(sink)
        reactor.addSystemEventTrigger("before", "shutdown", adapter.stop)


def _log_to_stderr() -> None:
    levels = LogLevelFilterPredicate(LogLevel.warn)
    levels.setLogLevelForNamespace("txvbcast", LogLevel.info)
    observer = FilteringLogObserver(FileLogObserver(sys.stderr, as_text), [levels])
    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)
