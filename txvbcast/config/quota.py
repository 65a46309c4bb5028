"""Check that key-value stores still fit in a node's memory when they have reached their quota."""

from typing import Final, NamedTuple

from txvbcast.config.units import format_approximate_size, format_size

#: The memory of a node without data.
NODE_BYTES: Final = 100 << 20
#: The memory per byte of keys, values and key history, if values have 1 KiB.
MEMORY_PER_BYTE: Final = 1.3
#: Full stores fit if the node then needs at most this fraction of its memory.
FITTING_FRACTION: Final = 0.9
#: With a suggested quota, it needs at most this fraction while it receives no snapshot.
SUGGESTED_FRACTION: Final = 0.7
#: A node holds this many copies of its data while it receives a snapshot in which every key has changed.
COPIES_MAX: Final = 2


class QuotaWarning(NamedTuple):
    """The reason why a quota is too high, and settings that would fit."""

    detail: str
    advice: str

    def __str__(self) -> str:
        return f"{self.detail}; {self.advice}"


def check_quota(quota_bytes: int, history_bytes: int, stores: int, memory_bytes: int) -> QuotaWarning | None:
    """Return a warning if ``stores`` full stores would not fit in the memory. A store without a quota is never full."""
    needed = NODE_BYTES + COPIES_MAX * MEMORY_PER_BYTE * stores * (quota_bytes + history_bytes)
    if not quota_bytes or not stores or needed <= FITTING_FRACTION * memory_bytes:
        return None
    detail = (
        f"at kv.quota of {format_approximate_size(quota_bytes)} and with a full key history, the node would need about "
        f"{format_approximate_size(needed)} of memory to receive a snapshot in which every key has changed, "
        f"but has only {format_approximate_size(memory_bytes)}"
    )
    for_all_copies = (FITTING_FRACTION * memory_bytes - NODE_BYTES) / COPIES_MAX
    room_mib = int(min(for_all_copies, SUGGESTED_FRACTION * memory_bytes - NODE_BYTES) / MEMORY_PER_BYTE / stores) >> 20
    if room_mib < 4:
        return QuotaWarning(detail, "add memory")
    history = min(history_bytes, (room_mib // 4) << 20)
    quota = min(quota_bytes, (room_mib - (history >> 20)) << 20)
    settings = f"kv.quota to {format_size(quota)}"
    if history < history_bytes:
        settings += f" and kv.history_bytes to {format_size(history)}"
    return QuotaWarning(detail, f"add memory, or set {settings} on every node")
