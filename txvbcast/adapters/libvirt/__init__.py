"""The ``libvirt`` adapter: detects migrations, saves, snapshots and hot-plugging of a libvirt daemon's guests.

The adapter combines libvirt's events with polling. Events arrive quickly, but libvirt sends none for the end of a
cancelled or failed migration, or for a new number of virtual CPUs. Each guest is polled separately and in a thread,
because a query about a busy guest blocks. A poll can even detect a migration before its first event, while the
destination is preparing.
"""

from txvbcast.adapters.libvirt.adapter import make

__all__ = ["make"]
