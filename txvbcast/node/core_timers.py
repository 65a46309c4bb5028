"""Run the timers that a replica sets."""

from collections.abc import Callable
from typing import Protocol

import attrs

from txvbcast.core.base.context import TICK, TURN
from txvbcast.core.base.effects import SetTimer
from txvbcast.core.base.inputs import Input, TimerFired
from txvbcast.core.view import ReplicaView
from txvbcast.node.receive_lag import ReceiveLag
from txvbcast.node.ticker import Ticker
from txvbcast.runtime.clock import Clock, EndOfTurnQueue, Timer


class TimerHost(Protocol):
    """The parts of the driver that :class:`CoreTimers` uses."""

    view: ReplicaView
    receive_lag: ReceiveLag
    halted: bool


@attrs.define(eq=False)
class CoreTimers:
    """The tick, the end of the reactor turn, and the other timers by their keys.

    :ivar step: passes an input to the replica.
    """

    host: TimerHost
    ticker: Ticker
    turn: EndOfTurnQueue
    clock: Clock
    step: Callable[[Input], None]
    _timers: dict[str, Timer] = attrs.field(factory=dict)
    _turns: int = 0

    def set(self, effect: SetTimer) -> None:
        """Start a timer, in place of an earlier one with the same key."""
        if effect.key == TURN:
            self.turn.at_end(self._turn_over)
        elif effect.key == TICK:
            self.ticker.schedule(effect.delay_s)
            self.host.receive_lag.on_tick(self.clock.seconds())
        else:
            earlier = self._timers.get(effect.key)
            if earlier is not None and earlier.active():
                earlier.cancel()
            self._timers[effect.key] = self.clock.callLater(effect.delay_s, self.step, TimerFired(effect.key))

    def _turn_over(self) -> None:
        self._turns += 1
        self.step(TimerFired(TURN))

    @property
    def awaited_turn(self) -> int | None:
        """A number that identifies the reactor turn for whose end the replica waits, or None if it does not wait."""
        return self._turns if self.host.view.awaits_turn and not self.host.halted else None

    def halt(self) -> None:
        """Cancel the timers."""
        self.ticker.stop()
        for timer in self._timers.values():
            if timer.active():
                timer.cancel()
        self._timers.clear()
