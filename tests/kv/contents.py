"""Inspect the contents of a key-value manager."""

from txvbcast.kv.manager import KeyValueManager
from txvbcast.runtime.steps import finish
from txvbcast.wire.kv_operations import CommandResult, TxnCommand


def evaluated(kv: KeyValueManager, transaction: TxnCommand) -> CommandResult:
    """Evaluate a read-only transaction against the current data, without pausing."""
    return finish(kv.evaluate_in_slices(transaction))[0]


def lease_times(kv: KeyValueManager) -> dict[int, int]:
    """Return the TTL of each lease in seconds, by lease ID."""
    return {int(lease): full_s for lease, full_s in kv.store.leases.now.items()}
