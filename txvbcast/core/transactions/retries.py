"""Choose when a transaction is proposed again after a temporary refusal, such as for a lock."""

import attrs

#: The first delay is at most this long, or two votes' time: about as long as a rival holds its locks.
FIRST_DELAY_S = 0.005
#: The limit doubles with each retry, so that many rivals spread out, but only up to this. A slow vote raises it.
DELAY_MAX_S = 0.25
#: A retry needs at least this much time before the deadline, so that its client still gets a definite result.
MARGIN_S = 0.1
_STEPS = 1024


@attrs.define(eq=False)
class Postponement:
    """The conditions for proposing a queue of temporarily refused transactions.

    :ivar after: the number of their previous flight. Members release their reservations when that has ended.
    """

    until_s: float
    after: int


def retry_delay_s(retries: int, vote_s: float, left_s: float, random: int) -> float | None:
    """Return a random delay before the next proposal, or None if the deadline is too near.

    :param retries: the number of retries so far.
    :param vote_s: the duration of the vote that has just ended.
    :param left_s: the time until the deadline.
    """
    first_s = max(FIRST_DELAY_S, 2 * vote_s)
    limit_s = min(first_s * (1 << min(retries, 10)), max(DELAY_MAX_S, 4 * first_s))
    latest_s = left_s - max(MARGIN_S, first_s)
    return min(limit_s, latest_s) * (1 + random % _STEPS) / _STEPS if latest_s > FIRST_DELAY_S else None
