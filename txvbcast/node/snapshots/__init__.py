"""Take, store, merge and transfer snapshots."""
