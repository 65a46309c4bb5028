"""The call that a watcher's sink accepts beyond those of a node's.

It is not part of the public :class:`IChangeSink`, because a watcher runs only built-in adapters.
"""

from typing import Literal

from txvbcast.interfaces import IChangeSink

#: Whether a guest runs, is paused, or is off or on a host that the adapter cannot see.
GuestPresence = Literal["running", "paused", "gone"]


class IGuestSink(IChangeSink):
    """Receives an adapter's reports about one guest, in a watcher."""

    def reconciled(guest: GuestPresence) -> None:
        """Report that the changes begun on this sink are all that are in progress, after each query of the platform.

        The watcher then ends the absences that an earlier process has left, and resumes its extensions after
        :meth:`lost`.
        """


def report_reconciled(sink: IChangeSink, guest: GuestPresence = "running") -> None:
    """Call :meth:`IGuestSink.reconciled` if ``sink`` is a watcher's. A node's changes end with its process."""
    if IGuestSink.providedBy(sink):
        sink.reconciled(guest)
