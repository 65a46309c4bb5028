"""The ``libvirt`` adapter: detects migrations, saves, snapshots and hot-plugging of a libvirt daemon's guests.

It combines two sources. Events arrive quickly, but some things have none, such as the end of a cancelled or failed
migration, or a new number of virtual CPUs. So the guests are also polled, each separately and in a thread, because
libvirt does not respond about a busy guest. A poll can even see a migration before its first event, while the
destination is preparing.
"""

from txvbcast.adapters.libvirt.adapter import make

__all__ = ["make"]
