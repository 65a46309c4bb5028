"""Track the state of a QEMU virtual machine, and derive the VM changes in progress from it.

Both events and poll results update the state. The changes depend only on the state, so a missed event merely causes a
delay. This module does no I/O and reads no clock.

QEMU's behaviour was observed with version 7.2. The names come from its ``qapi/migration.json`` and
``qapi/run-state.json``.

QEMU cannot enable migration events during a migration. A migration that began before the adapter connected is tracked
by polling alone.

The adapter treats migration states added after QEMU 7.2 as part of the migration.
"""

from collections.abc import Callable, Mapping
from typing import Final

import attrs
import msgspec

from txvbcast.adapters.qmp.protocol import QmpEvent
from txvbcast.events import ChangeOutcome

#: Kinds of VM change that pause a guest.
PAUSES: Final = ("migrate_out", "migrate_in", "freeze", "suspend", "snapshot")

#: Kinds of hot-plug change, during which the guest keeps running.
HOTPLUG_KINDS: Final = ("memory", "vcpu", "device")

#: Limits on the number of tracked jobs and hot-plug changes, and on the length of their names.
_JOBS_MAX: Final = 100
_PLUGS_MAX: Final = 100
_NAME_CHARS_MAX: Final = 100

#: Migration statuses which mean that no migration is in progress. Any other status means that one is.
_OUTCOMES: Final[dict[str, ChangeOutcome]] = {"completed": "done", "cancelled": "cancelled", "failed": "failed"}
_OVER: Final = ("none", *_OUTCOMES)

#: Statuses of an interrupted post-copy: the guest has moved to the destination, but is waiting for its memory.
_BROKEN_POSTCOPY: Final = ("postcopy-paused", "postcopy-recover-setup", "postcopy-recover")
#: The status of an interrupted post-copy in which the source does nothing until an operator starts recovery.
_GIVEN_UP: Final = "postcopy-paused"

#: Run states of a VM that is paused and expected to resume.
_FROZEN: Final = ("paused", "debug", "save-vm", "restore-vm")
#: Run states of a VM that needs repair. Announcing its absence would only hold its member's leases.
_FAILED: Final = ("io-error", "watchdog", "guest-panicked", "internal-error", "shutdown")
#: The actions with which QEMU pauses a VM after a fault.
_PAUSING_ACTIONS: Final = ("stop", "pause")

_SNAPSHOTS: Final = ("snapshot-save", "snapshot-load")
_JOB_ACTIVE: Final = ("created", "running", "paused", "aborting")

#: ACPI _OST codes: the source events of an ejection, and the "in progress" statuses. The meaning of a status depends on
#: the operation: for an ejection, 0x80 means "not supported". 0 is success, and any other status is a failure.
_EJECTION_SOURCES: Final = (3, 0x103)
_EJECTION_IN_PROGRESS: Final = 0x84
_INSERTION_IN_PROGRESS: Final = 0x80
_SLOTS: Final = {"DIMM": "memory", "CPU": "vcpu"}

#: Minimum interval, in seconds, between QEMU's size change events for a balloon or a memory device.
RESIZED_EVERY_S: Final = 1.0


class RunState(msgspec.Struct, frozen=True):
    """The response to ``query-status``."""

    status: str


class Ram(msgspec.Struct, frozen=True, rename="kebab"):
    """The progress of a migration's memory transfer. Rates are averaged over the last 100 ms."""

    total: int
    remaining: int
    page_size: int = 4096
    pages_per_second: float = 0
    dirty_pages_rate: float = 0
    dirty_sync_count: int = 0


class Migration(msgspec.Struct, frozen=True, rename="kebab"):
    """The response to ``query-migrate``."""

    status: str = "none"
    expected_downtime: float | None = None
    ram: Ram | None = None

    def facts(self) -> dict[str, object]:
        """Return the progress values from which the migration's duration is estimated.

        See :data:`txvbcast.interfaces.FACTS` for the keys. The bandwidth is calculated from the page rate instead of
        the wire rate (``mbps``), because both the page rate and ``remaining`` include zero pages. The dirty rate and
        the expected downtime are omitted during the first pass over memory, when QEMU has not measured them yet.
        """
        if self.ram is None:
            return {}
        ram = self.ram
        facts: dict[str, object] = {"memory_bytes": ram.total, "remaining_bytes": ram.remaining}
        if ram.pages_per_second > 0:
            facts["bandwidth_bytes_per_s"] = round(ram.pages_per_second * ram.page_size)
        if ram.dirty_sync_count >= 2:
            facts["dirty_bytes_per_s"] = round(ram.dirty_pages_rate * ram.page_size)
            if self.expected_downtime is not None:
                facts["downtime_s"] = self.expected_downtime / 1000
        return facts


class Job(msgspec.Struct, frozen=True):
    """An item of the response to ``query-jobs``. ``type`` is empty for a job known only from events."""

    id: str
    status: str
    type: str = ""
    error: str = ""

    @property
    def may_stop_the_guest(self) -> bool:
        """Whether the job is active and may be a VM snapshot, the only kind of job that pauses the guest.

        A job of unknown type is assumed to be a VM snapshot, because QEMU cannot be queried while it takes one.
        """
        return self.status in _JOB_ACTIVE and (not self.type or self.type in _SNAPSHOTS)

    @property
    def has_failed(self) -> bool:
        """Whether the job is aborting or has an error. QEMU reports this before the job is concluded."""
        return self.status == "aborting" or bool(self.error)


class MemorySize(msgspec.Struct, frozen=True, rename="kebab"):
    """The response to ``query-memory-size-summary``."""

    base_memory: int
    plugged_memory: int = 0


class Balloon(msgspec.Struct, frozen=True):
    """The response to ``query-balloon``, and the data of a ``BALLOON_CHANGE`` event."""

    actual: int


@attrs.frozen
class PollResult:
    """The responses of one poll. A field is None if this QEMU does not support the query."""

    run_state: RunState
    migration: Migration
    jobs: list[Job] | None = None
    memory: MemorySize | None = None
    balloon: Balloon | None = None


@attrs.frozen
class QemuChange:
    """A VM change in progress on a QEMU guest: its kind, and the inputs for its duration estimate."""

    kind: str
    facts: Mapping[str, object]


class _Status(msgspec.Struct, frozen=True):
    status: str


class _Fault(msgspec.Struct, frozen=True):
    action: str


class _JobStatus(msgspec.Struct, frozen=True):
    id: str
    status: str


class _Sized(msgspec.Struct, frozen=True, rename="kebab"):
    qom_path: str
    id: str = ""


class _Deleted(msgspec.Struct, frozen=True):
    device: str = ""


class _Slot(msgspec.Struct, frozen=True, rename="kebab"):
    slot: str
    slot_type: str
    source: int
    status: int
    device: str = ""


class _SlotStatus(msgspec.Struct, frozen=True):
    info: _Slot


@attrs.frozen
class _Plug:
    """A hot-plug change in progress.

    :ivar until_s: the time at which the change ends unless another event extends it. Infinity if QEMU will report the
        end with an event.
    """

    change: QemuChange
    device: str
    until_s: float


class Machine:
    """The last known state of a QEMU virtual machine.

    :param settle_s: the time without events after which a hot-plug change ends. For memory size changes, QEMU's minimum
        interval between events is added.
    :param plugs: whether to track hot-plug changes.
    """

    def __init__(self, plugs: bool, settle_s: float) -> None:
        self._settle_s = settle_s
        self._run_state = "running"
        self._has_failed = False  # kept until the guest runs, because a migration overwrites the run state
        self._migration = Migration()
        self._incoming = False
        self._jobs: dict[str, Job] = {}
        self._saving = ""  # the snapshot job that paused the guest; QEMU reports it as a migration to a file
        self._memory_bytes = 0
        self._balloon_bytes = 0
        self._plugs: dict[str, _Plug] = {}
        self._plug_outcomes: dict[str, ChangeOutcome] = {}
        self._on: dict[str, Callable[[Mapping[str, object], float], None]] = {
            "MIGRATION": self._on_migration,
            "STOP": self._on_stop,
            "RESUME": self._on_resume,
            "SUSPEND": self._on_suspend,
            "SUSPEND_DISK": self._on_suspend,
            "WAKEUP": self._on_resume,
            "JOB_STATUS_CHANGE": self._on_job,
            "BLOCK_IO_ERROR": self._on_fault,
            "WATCHDOG": self._on_fault,
            "GUEST_PANICKED": self._on_fault,
        }
        if plugs:
            self._on |= {
                "BALLOON_CHANGE": self._on_balloon,
                "MEMORY_DEVICE_SIZE_CHANGE": self._on_memory_device,
                "ACPI_DEVICE_OST": self._on_slot,
                "DEVICE_DELETED": self._on_deleted,
            }

    # --- changes in progress -------------------------------------------------------------------

    @property
    def migrates(self) -> bool:
        """Whether an incoming or outgoing migration is in progress."""
        # A destination stays in "setup" while it waits for a source, which can take indefinitely.
        return self._migration.status not in _OVER and not (self._incoming and self._migration.status == "setup")

    @property
    def has_hotplugs(self) -> bool:
        """Whether a hot-plug change is in progress."""
        return bool(self._plugs)

    def changes(self, now_s: float) -> dict[str, QemuChange]:
        """Return the VM changes in progress, keyed by the ID under which each is reported to the node."""
        self._plugs = {name: plug for name, plug in self._plugs.items() if now_s < plug.until_s}
        if self._has_failed:
            return {}
        kinds = [kind for kind, is_active in self._pauses().items() if is_active]
        changes = {kind: QemuChange(kind, self._facts(kind)) for kind in kinds}
        if self._saves():
            changes[f"job:{self._saving}"] = QemuChange("snapshot", self._facts("snapshot"))
        return changes | {name: plug.change for name, plug in self._plugs.items()}

    def _pauses(self) -> dict[str, bool]:
        status = self._migration.status
        waits = self._run_state == "inmigrate" or status in _BROKEN_POSTCOPY
        gives_up = self._run_state == "finish-migrate" and status in ("failed", "cancelled")
        goes_out = not self._incoming and not self._saving and status != _GIVEN_UP
        return {
            "migrate_in": self._incoming and self.migrates and waits,
            "migrate_out": goes_out and (self.migrates or gives_up),
            "freeze": self._run_state in _FROZEN and not self._saves(),
            "suspend": self._run_state == "suspended",
        }

    def _saves(self) -> bool:
        job = self._jobs.get(self._saving)
        return self._run_state in _FROZEN and job is not None and job.may_stop_the_guest

    def _facts(self, kind: str) -> dict[str, object]:
        known: dict[str, object] = {"memory_bytes": self._memory_bytes} if self._memory_bytes else {}
        return known | self._migration.facts() if kind == "migrate_out" else known

    def outcome(self, name: str) -> ChangeOutcome:
        """Return the outcome of a finished VM change: ``done``, ``cancelled`` or ``failed``."""
        if self._has_failed:
            return "failed"
        if name in ("migrate_out", "migrate_in"):
            has_moved = name == "migrate_in" and self._run_state == "running"
            return "done" if has_moved else _OUTCOMES.get(self._migration.status, "failed")
        if name.startswith("job:"):
            job = self._jobs.get(name.removeprefix("job:"))
            return "failed" if job is not None and job.has_failed else "done"
        return self._plug_outcomes.pop(name, "done")

    # --- polls -----------------------------------------------------------------------------------

    def on_poll(self, result: PollResult) -> None:
        """Update the state from a poll result, which overrides earlier events."""
        self._run_state = result.run_state.status
        if self._run_state in (*_FAILED, "running", "inmigrate"):
            self._has_failed = self._run_state in _FAILED
        if self._run_state not in _FROZEN:
            self._saving = ""
        self._incoming = self._run_state == "inmigrate" or (self._incoming and result.migration.status not in _OVER)
        self._migration = result.migration
        self._jobs = {_short(job.id): job for job in (result.jobs or [])[:_JOBS_MAX]}
        self._update_memory(result)

    def _update_memory(self, result: PollResult) -> None:
        if result.balloon is not None and "balloon" not in self._plugs:
            self._balloon_bytes = result.balloon.actual
        if result.memory is None:
            return
        memory_bytes = result.memory.base_memory + result.memory.plugged_memory
        slots = [name for name, plug in self._plugs.items() if plug.change.kind == "memory" and name != "balloon"]
        for name in slots:
            facts = {"memory_bytes": memory_bytes, "memory_delta_bytes": memory_bytes - self._memory_bytes}
            self._plugs[name] = attrs.evolve(self._plugs[name], change=QemuChange("memory", facts))
        if not slots:
            self._memory_bytes = memory_bytes

    # --- events ------------------------------------------------------------------------------------

    def on_event(self, event: QmpEvent, now_s: float) -> bool:
        """Update the state from an event. Return False if the event is irrelevant.

        :raises msgspec.ValidationError: the event's data is invalid.
        """
        handler = self._on.get(event.name)
        if handler is None:
            return False
        handler(event.data, now_s)
        return True

    def _on_migration(self, data: Mapping[str, object], _: float) -> None:
        status = msgspec.convert(data, _Status).status
        # A new migration must not inherit the previous one's progress.
        self._migration = (
            Migration(status) if status == "setup" else msgspec.structs.replace(self._migration, status=status)
        )
        if status == "completed" and not self._incoming and not self._saving and self._run_state != "running":
            self._run_state = "postmigrate"
        self._incoming = self._incoming and status not in _OVER

    def _on_stop(self, _: Mapping[str, object], __: float) -> None:
        saving = [name for name, job in self._jobs.items() if job.may_stop_the_guest]
        if not self._incoming and self.migrates:
            self._run_state = "finish-migrate"
        elif saving:
            self._run_state, self._saving = "save-vm", saving[-1]
        else:
            self._run_state = "paused"

    def _on_resume(self, _: Mapping[str, object], __: float) -> None:
        self._run_state, self._saving, self._has_failed = "running", "", False

    def _on_fault(self, data: Mapping[str, object], _: float) -> None:
        """Note a fault. QEMU reports it before the STOP event, which gives no reason."""
        self._has_failed |= msgspec.convert(data, _Fault).action in _PAUSING_ACTIONS

    def _on_suspend(self, _: Mapping[str, object], __: float) -> None:
        self._run_state = "suspended"

    def _on_job(self, data: Mapping[str, object], _: float) -> None:
        event = msgspec.convert(data, _JobStatus)
        name = _short(event.id)
        known = self._jobs.pop(name, None)
        if event.status == "null":
            return
        if len(self._jobs) >= _JOBS_MAX:
            del self._jobs[next(iter(self._jobs))]
        if known is not None and known.has_failed:
            self._jobs[name] = Job(name, event.status, known.type, known.error or "it was aborted")
        else:
            self._jobs[name] = Job(name, event.status, known.type if known is not None else "")

    # --- hardware ------------------------------------------------------------------------------------

    def _on_balloon(self, data: Mapping[str, object], now_s: float) -> None:
        actual = msgspec.convert(data, Balloon).actual
        facts = {"memory_bytes": actual, "memory_delta_bytes": actual - (self._balloon_bytes or self._memory_bytes)}
        self._plug("balloon", "memory", facts, now_s + RESIZED_EVERY_S + self._settle_s)

    def _on_memory_device(self, data: Mapping[str, object], now_s: float) -> None:
        name = msgspec.convert(data, _Sized)
        self._plug(f"size:{_short(name.id or name.qom_path)}", "memory", {}, now_s + RESIZED_EVERY_S + self._settle_s)

    def _on_slot(self, data: Mapping[str, object], now_s: float) -> None:
        slot = msgspec.convert(data, _SlotStatus).info
        kind = _SLOTS.get(slot.slot_type)
        if kind is None:
            return
        name = f"slot:{slot.slot_type}:{_short(slot.slot)}"
        is_ejection = slot.source in _EJECTION_SOURCES
        facts: dict[str, object] = {"vcpu_delta": -1 if is_ejection else 1} if kind == "vcpu" else {}
        if slot.status == (_EJECTION_IN_PROGRESS if is_ejection else _INSERTION_IN_PROGRESS):
            self._plug(name, kind, facts, float("inf"), slot.device)
        elif slot.status == 0 and not is_ejection:
            self._plug(name, kind, facts, now_s + self._settle_s, slot.device)
        else:
            self._unplug(name, "failed" if slot.status else "done")

    def _on_deleted(self, data: Mapping[str, object], now_s: float) -> None:
        device = _short(msgspec.convert(data, _Deleted).device)
        if not device:
            return  # only a part of a device was deleted; the whole device gets its own event
        for name in [name for name, plug in self._plugs.items() if plug.device == device]:
            self._unplug(name, "done")
            return
        self._plug(f"device:{device}", "device", {}, now_s + self._settle_s)

    def _plug(self, name: str, kind: str, facts: Mapping[str, object], until_s: float, device: str = "") -> None:
        if name not in self._plugs and len(self._plugs) >= _PLUGS_MAX:
            del self._plugs[next(iter(self._plugs))]
        self._plugs[name] = _Plug(QemuChange(kind, facts), _short(device), until_s)

    def _unplug(self, name: str, outcome: ChangeOutcome) -> None:
        if self._plugs.pop(name, None) is not None:
            self._plug_outcomes[name] = outcome


def _short(name: str) -> str:
    return name[:_NAME_CHARS_MAX]
