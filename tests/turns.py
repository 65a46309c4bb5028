"""Run a fake clock one reactor turn at a time."""

from collections.abc import Callable

from twisted.internet.task import Clock


def turn(clock: Clock) -> bool:
    """Run the calls that are due, but not those that they schedule. Return whether there were any."""
    due = [call for call in clock.calls if call.getTime() <= clock.seconds()]
    for call in due:
        if call.active():
            clock.calls.remove(call)
            call.called = 1
            call.func(*call.args, **call.kw)
    return bool(due)


def most_per_turn(clock: Clock, count: Callable[[], int], action: Callable[[], object] = lambda: None) -> int:
    """Run ``action``, and then reactor turns until nothing is due. Return the largest change of ``count`` in one."""
    before, most = count(), 0
    action()
    for _ in range(100_000):
        most, before = max(most, abs(count() - before)), count()
        if not turn(clock):
            return most
    raise AssertionError("the reactor never became idle")
