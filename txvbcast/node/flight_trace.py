"""A line for each step of a flight on this node: only while somebody follows one, since there are many."""

from __future__ import annotations

from collections.abc import Sequence

from twisted.logger import Logger

from txvbcast.core.effects import Apply, Effect, Prepare, Release, ReplyCommitted
from txvbcast.core.inputs import Input
from txvbcast.node.resource_managers import flight_name
from txvbcast.wire.messages import Flight

#: The steps are the core's, which itself writes nothing.
log = Logger("txvbcast.core")


def tell(event: Input, wanted: Sequence[Effect]) -> None:
    """What an input has led to, of that what is about flights."""
    for effect in wanted:
        match effect:
            case Prepare(flight=flight):
                _tell("this node votes on flight {flight}: {count} transactions", flight)
            case Release(flight=name, reason=reason):
                log.debug("flight {flight} is given up: {reason}", flight=flight_name(name), reason=reason)
            case Apply(entry=entry, dead=dead) if entry.flight is not None:
                done = "has no effect" if dead else "is performed"
                _tell(f"flight {{flight}} {done} at seq {{seq}}: {{count}} transactions", entry.flight, entry.seq)
            case ReplyCommitted(flight=name, seq=seq):
                log.debug("flight {flight} at seq {seq} is answered", flight=flight_name(name), seq=seq)


def _tell(text: str, flight: Flight, seq: int | None = None) -> None:
    log.debug(text, flight=flight_name(flight.id), mode=flight.mode.value, count=len(flight.items), seq=seq)
