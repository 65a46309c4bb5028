"""Write the master's configured key-value limits to the log, so that all nodes apply the same limits.

The master also writes the first revision of a store on which the nodes may disagree; see ``BeginStore``.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config import KvConfig
from txvbcast.data_node import DataNode
from txvbcast.errors import Committed, SubmissionError
from txvbcast.kv.manager import KeyValueManager
from txvbcast.runtime.clock import Clock
from txvbcast.wire.kv_limits import APPLIED, InternalCommand, SetLimits, StoreLimits, encode_internal
from txvbcast.wire.labels import INTERNAL_PREFIX
from txvbcast.wire.messages import Mode

log = Logger()

#: The timeout for committing the limits, and the delay before the next attempt.
RETRY_S: Final = 1.0


class LimitsPublisher:
    """Submits this node's configured limits whenever it is the master and a store's limits differ from them."""

    def __init__(self, node: DataNode, kv: KeyValueManager, clock: Clock) -> None:
        self._node = node
        self._kv = kv
        self._clock = clock
        self._configured = StoreLimits()
        self._timer: Any = None
        self._is_submitting = False
        self._subscriptions: list[Callable[[], None]] = []

    def start(self, config: KvConfig) -> None:
        """Start watching for changes of the master, of the feature level and of the store's limits."""
        self._subscriptions = [self._kv.subscribe(self._check), self._node.events.subscribe(lambda _: self._check())]
        self.use(config)

    def use(self, config: KvConfig) -> None:
        """Replace the configured limits."""
        self._configured = StoreLimits(config.quota_bytes, config.history_changes, config.history_bytes)
        self._check()

    def stop(self) -> None:
        """Stop submitting limits."""
        while self._subscriptions:
            self._subscriptions.pop()()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _due(self) -> InternalCommand | None:
        store, term = self._kv.store, self._node.view.term
        if term is None or not store.has_safeguards:
            return None
        if store.awaits_beginning:
            return store.beginning(self._node.applied)
        if store.limits.current == self._configured:
            return None
        return SetLimits(term.epoch, self._configured)

    def _check(self, delay_s: float = 0.0) -> None:
        # The driver may be applying an entry, so the command is submitted in a later reactor turn.
        if self._due() and self._subscriptions and self._timer is None and not self._is_submitting:
            self._timer = self._clock.callLater(delay_s, self._submit)

    def _submit(self) -> None:
        self._timer = None
        command = self._due()
        if command is None:
            return
        payload = encode_internal(command)

        def finished(result: Committed | Failure) -> None:
            self._is_submitting = False
            if isinstance(result, Failure) and not result.check(SubmissionError):
                log.failure("cannot set the limits of store {name}; retrying", result, name=self._kv.name)
            self._check(0.0 if isinstance(result, Committed) and result.result == APPLIED else RETRY_S)

        self._is_submitting = True
        submitted = maybeDeferred(self._node.submit, INTERNAL_PREFIX + self._kv.name, payload, Mode.BROADCAST, RETRY_S)
        submitted.addBoth(finished)
