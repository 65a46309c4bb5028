"""Debug logging of each flight (transaction batch) as it is voted on, applied and answered.

This is verbose, so it is enabled only on request.
"""

from collections.abc import Sequence

from twisted.logger import Logger

from txvbcast.core.base.effects import Apply, Effect, Prepare, Release, ReplyCommitted
from txvbcast.core.base.inputs import Input
from txvbcast.node.managers.resource_managers import flight_name
from txvbcast.wire.messages import Flight

#: Log under the core's namespace: the traced steps happen there, but the core does no logging itself.
log = Logger("txvbcast.core")


def log_effects(event: Input, effects: Sequence[Effect]) -> None:
    """Log at debug level when a flight (transaction batch) is prepared, aborted, applied or answered."""
    for effect in effects:
        match effect:
            case Prepare(flight=flight):
                _log_flight("voting on flight {flight}: {count} transactions", flight)
            case Release(flight=name, reason=reason):
                log.debug("released flight {flight}: {reason}", flight=flight_name(name), reason=reason)
            case Apply(entry=entry, skipped=skipped) if entry.flight is not None:
                done = "skipped fenced" if skipped else "applied"
                _log_flight(f"{done} flight {{flight}} at seq {{seq}}: {{count}} transactions", entry.flight, entry.seq)
            case ReplyCommitted(flight=name, seq=seq):
                log.debug("replied to the clients of flight {flight} at seq {seq}", flight=flight_name(name), seq=seq)


def _log_flight(text: str, flight: Flight, seq: int | None = None) -> None:
    log.debug(text, flight=flight_name(flight.id), mode=flight.mode.value, count=len(flight.items), seq=seq)
