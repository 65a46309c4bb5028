"""The time for which mastership avoids a member after repeated setbacks, such as pauses or failed handovers."""

#: The delay after the second setback, and the limit up to which it doubles. A setback can stop writes for a second or
#: two, so a member that keeps causing them soon costs almost nothing. A series ends after that limit without one. Both
#: values are rough choices: the first is long compared with a setback, and the limit is the longest time for which a
#: member that has recovered is still avoided.
BACKOFF_S_FIRST, BACKOFF_S_MAX = 30.0, 600.0


def next_backoff_s(previous_s: float, calm_s: float) -> float:
    """Return the delay after a setback. The first of a series may be an accident, and causes none.

    :param previous_s: the delay after the previous setback.
    :param calm_s: the time without a setback since then.
    """
    return min(max(2 * previous_s, BACKOFF_S_FIRST), BACKOFF_S_MAX) if calm_s <= BACKOFF_S_MAX else 0.0
