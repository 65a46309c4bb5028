"""A node that takes a snapshot after every STATE_BYTES of log.

Usage: ``frequent_snapshots_node.py NODE.yaml STATE_BYTES [KEY]``

With KEY, the node simulates a bug: it stores a wrong value for that key.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
from twisted.internet import reactor as default_reactor
from twisted.logger import globalLogBeginner, textFileLogObserver

from txvbcast import Service
from txvbcast.config.file import load
from txvbcast.kv.manager import KeyValueManager
from txvbcast.monotonic import use_monotonic_time

reactor: Any = default_reactor


class Defective(KeyValueManager):
    """A key-value store that stores a wrong value for one key."""

    def __init__(self, key: str) -> None:
        super().__init__()
        self._wrong = self.put_payload(key, b"wrong")
        self._begin = self._wrong.partition(key.encode())[0] + key.encode()

    def _apply(self, payloads: Sequence[bytes], *position: Any) -> Any:
        done = [self._wrong if each.startswith(self._begin) else each for each in payloads]
        return super()._apply(done, *position)


def main(path: str, state_bytes: str, wrong_key: str = "") -> None:
    """Run the node until it halts or receives a signal."""
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
    config = load(Path(path))
    protocol = attrs.evolve(config.protocol, state_bytes=int(state_bytes))
    config = attrs.evolve(config, protocol=protocol)
    managers = [Defective(wrong_key)] if wrong_key else []
    if managers:
        config = attrs.evolve(config, resource_managers=())
    halted: list[BaseException] = []

    def on_halt(error: BaseException) -> None:
        halted.append(error)
        reactor.callWhenRunning(reactor.stop)

    use_monotonic_time(reactor)
    service = Service.from_config(config, managers, on_halt=on_halt)
    service.startService()
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()
    if halted:
        sys.exit(f"the node halted: {halted[0]}")


if __name__ == "__main__":
    main(*sys.argv[1:])
