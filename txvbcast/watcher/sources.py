"""The sources under which watchers announce absences.

Ending by source ends all of a member's absences from that source, so each kind of VM change has its own. The sources of
migrations and VM snapshots also name the host, because both hosts announce a migration. All hosts share the source of
suspensions, because a guest that was saved on one host can be restored on another. A management API reports
for all of its hosts, so its sources name none.

Watchers of different versions end each other's absences, so these strings must not change.
:mod:`txvbcast.wire.absence_sources` reads them.
"""

import hashlib
import re
from typing import Final

DEFAULT_URI: Final = "qemu:///system"
SUSPEND: Final = "suspend"
LIBVIRT: Final = "libvirt"
#: The kinds of VM change that each platform's adapter reports. A new watcher ends what an earlier one left of them.
PLATFORM_KINDS: Final = {
    LIBVIRT: ("migrate_out", "migrate_in", "snapshot", SUSPEND, "revert"),
    "proxmox": ("migrate_out", "snapshot"),
    "vcenter": ("migrate_out", "snapshot", "storage"),
    "kubevirt": ("migrate_out",),
}

#: A node accepts a source of 64 characters, without a bracket. That leaves room for the prefix, a digest and a kind.
_HOST_CHARS_MAX: Final = 26


def host_label(hostname: str, uri: str) -> str:
    """Return a short name for one libvirt daemon, which stays the same when the watcher restarts."""
    name = re.sub("[^A-Za-z0-9.-]", "-", hostname)[:_HOST_CHARS_MAX]
    if name == hostname and uri == DEFAULT_URI:
        return name
    return f"{name}-{hashlib.sha256(ascii((hostname, uri)).encode()).hexdigest()[:8]}"


def source_of(platform: str, kind: str, host: str) -> str:
    """Return the source for a kind of VM change on the host with this :func:`host_label`, which may be empty."""
    return f"{platform}-watcher {host} {kind}" if host and kind != SUSPEND else f"{platform}-watcher {kind}"
