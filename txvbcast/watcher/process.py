"""Run the watcher's reactor until a signal stops it."""

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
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

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.daemon.log_lines import as_text
from txvbcast.daemon.name_resolver import install_name_resolver
from txvbcast.daemon.systemd import Supervisor
from txvbcast.monotonic import use_monotonic_time
from txvbcast.watcher.cluster import WatchedCluster, in_thread
from txvbcast.watcher.guests import WatchedGuests
from txvbcast.watcher.platforms import GuestAdapters
from txvbcast.watcher.startup import check_setup


def run(nodes: Sequence[Api], make_adapters: Callable[[Any], GuestAdapters], pairs: Mapping[str, str]) -> ExitCode:
    """Watch until SIGTERM or SIGINT arrives. Stopping ends no absence, because its guest may still be paused.

    :param make_adapters: returns the guests' adapters, given the reactor.
    :param pairs: the member that runs in each guest.
    :raises CommandError: if the set-up is wrong.
    """
    from twisted.internet import reactor as installed

    reactor: Any = installed
    use_monotonic_time(reactor)
    install_name_resolver(reactor)
    adapters = make_adapters(reactor)
    _log_to_stderr()
    results: list[Failure | ExitCode] = []

    def stop(result: Failure | ExitCode) -> None:
        results.append(result)
        if len(results) == 1:
            reactor.stop()

    def start() -> None:
        signal.signal(signal.SIGINT, lambda *_: reactor.callFromThread(stop, ExitCode.INTERRUPTED))
        signal.signal(signal.SIGTERM, lambda *_: reactor.callFromThread(stop, ExitCode.DONE))
        Deferred.fromCoroutine(_watch(reactor, nodes, adapters, pairs)).addErrback(stop)

    reactor.callWhenRunning(start)
    reactor.run()
    result = results[0] if results else ExitCode.DONE
    if isinstance(result, Failure):
        result.raiseException()
    return result


async def _watch(reactor: Any, nodes: Sequence[Api], adapters: GuestAdapters, pairs: Mapping[str, str]) -> None:
    cluster = WatchedCluster(nodes, reactor, partial(in_thread, reactor))
    on_started = partial(Supervisor(reactor).notify, "READY=1")
    await check_setup(cluster, pairs.values(), Deferred.fromCoroutine(adapters.check()), on_started)
    guests = WatchedGuests(cluster, adapters.platform, adapters.host, pairs)
    for guest, adapter in adapters.by_guest.items():
        adapter.start(guests.sinks[guest])
        reactor.addSystemEventTrigger("before", "shutdown", adapter.stop)


def _log_to_stderr() -> None:
    levels = LogLevelFilterPredicate(LogLevel.warn)
    levels.setLogLevelForNamespace("txvbcast", LogLevel.info)
    observer = FilteringLogObserver(FileLogObserver(sys.stderr, as_text), [levels])
    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)
