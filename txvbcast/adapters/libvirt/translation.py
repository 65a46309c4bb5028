"""Translate libvirt's jobs, devices and guest states into VM changes."""

from collections.abc import Collection, Mapping
from typing import Any

import libvirt

from txvbcast.adapters.libvirt.connection import GuestState
from txvbcast.adapters.libvirt.settings import Subject
from txvbcast.events import ChangeOutcome

#: Kinds of VM change that pause a guest or keep its host busy.
PAUSES = ("migrate_out", "migrate_in", "snapshot", "suspend")
#: Kinds of VM change that last as long as a libvirt job.
JOB_KINDS = ("migrate_out", "snapshot")
#: Kinds of VM change that libvirt reports only after the fact. They end once no more events arrive.
HOTPLUG_KINDS = ("memory", "vcpu", "device", "network", "storage")

#: The life cycle events of a revert, in their order. It causes only those that apply: a guest that is off and stays
#: off gets only the last. The restore of a saved state shares only RESUMED. It may be current, so it is no revert.
REVERT_EVENTS = (
    (libvirt.VIR_DOMAIN_EVENT_STOPPED, libvirt.VIR_DOMAIN_EVENT_STOPPED_FROM_SNAPSHOT),
    (libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_STARTED_FROM_SNAPSHOT),
    (libvirt.VIR_DOMAIN_EVENT_SUSPENDED, libvirt.VIR_DOMAIN_EVENT_SUSPENDED_FROM_SNAPSHOT),
    (libvirt.VIR_DOMAIN_EVENT_RESUMED, libvirt.VIR_DOMAIN_EVENT_RESUMED_FROM_SNAPSHOT),
    (libvirt.VIR_DOMAIN_EVENT_DEFINED, libvirt.VIR_DOMAIN_EVENT_DEFINED_FROM_SNAPSHOT),
)


def job_kind(job: Mapping[str, Any], subject: Subject) -> str | None:
    """Return the kind of VM change that a job represents, or None if there is no job or it is not a VM change."""
    operation = job.get("operation")
    if operation == libvirt.VIR_DOMAIN_JOB_OPERATION_SAVE:
        return "snapshot" if subject.is_host else "suspend"
    if operation == libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT:
        return "migrate_out"
    if operation in (libvirt.VIR_DOMAIN_JOB_OPERATION_SNAPSHOT, libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP):
        return "snapshot"
    return None  # a backup, for example, does not pause the guest


def job_facts(job: Mapping[str, Any]) -> dict[str, object]:
    """Extract the values for estimating a VM change's duration from libvirt's job statistics.

    Values that are not yet available are omitted.
    """
    facts: dict[str, object] = {}
    if _number(job, "memory_total"):
        facts["memory_bytes"] = _number(job, "memory_total")
        facts["remaining_bytes"] = _number(job, "memory_remaining") + _number(job, "disk_remaining")
    if _number(job, "memory_bps"):
        facts["bandwidth_bytes_per_s"] = _number(job, "memory_bps") + _number(job, "disk_bps")
    if _number(job, "memory_dirty_rate"):
        facts["dirty_bytes_per_s"] = _number(job, "memory_dirty_rate") * _number(job, "memory_page_size")
    if _number(job, "memory_iteration") > 1:  # during the first pass, libvirt reports only the configured limit
        facts["downtime_s"] = _number(job, "downtime") / 1000
    if job.get("type") == libvirt.VIR_DOMAIN_JOB_BOUNDED and _number(job, "time_remaining"):
        facts["expected_s"] = _number(job, "time_remaining") / 1000
    return facts


def _number(job: Mapping[str, Any], name: str) -> int:
    value = job.get(name, 0)
    return value if isinstance(value, int) and value > 0 else 0


def device_kind(alias: str) -> str:
    """Return the kind of VM change for adding or removing the device with this libvirt alias."""
    for kind, prefixes in _DEVICES.items():
        if alias.startswith(prefixes):
            return kind
    return "device"


_DEVICES = {
    "memory": ("dimm", "memdimm", "memnvdimm", "virtiomem", "virtiopmem"),
    "network": ("net", "hostdev-net"),
    "storage": ("virtio-disk", "scsi", "ide", "sata", "usb-disk", "nvme"),
    "vcpu": ("vcpu",),
}


def tunable_kinds(names: Collection[str]) -> list[str]:
    """Map the parameter names in a libvirt TUNABLE event to kinds of VM change."""
    return [kind for prefix, kind in _TUNABLES.items() if any(name.startswith(prefix) for name in names)]


_TUNABLES = {"cputune.": "vcpu", "blkdeviotune.": "storage"}

#: Jobs that have ended but still have statistics, for example while a saved image is flushed to disk.
_ENDED_JOBS = (libvirt.VIR_DOMAIN_JOB_COMPLETED, libvirt.VIR_DOMAIN_JOB_FAILED, libvirt.VIR_DOMAIN_JOB_CANCELLED)


def changes_of(guest: GuestState, subject: Subject) -> dict[str, dict[str, object]]:
    """Return the VM changes in progress on a guest, according to its polled state.

    :return: a dict that maps each kind of change to the values for estimating its duration.
    """
    if guest.left_behind or (guest.crashed and not subject.is_host):
        return {}  # a dead member's absence would only hold its leases
    job = guest.job or {}
    changes: dict[str, dict[str, object]] = {}
    kind = job_kind(job, subject)
    if kind is not None and job.get("type") not in _ENDED_JOBS:
        changes[kind] = job_facts(job)
    if guest.incoming:
        changes["migrate_in"] = {"memory_bytes": guest.memory_bytes}
    elif guest.paused and subject.member is not None and kind != "migrate_out":
        changes.setdefault("suspend", {})
    return changes


def outcome_of(kind: str, guest: GuestState) -> ChangeOutcome:
    """Return the outcome of a finished VM change: ``done``, ``failed`` or ``cancelled``."""
    if guest.crashed:
        return "failed"
    if kind not in JOB_KINDS:
        return "done"
    if guest.left_behind:
        return "failed"
    # libvirt lists a failed job only briefly. Report every incomplete job as cancelled, so that the outcome does not
    # depend on the timing of polls.
    return "done" if (guest.job or {}).get("type") == libvirt.VIR_DOMAIN_JOB_COMPLETED else "cancelled"
