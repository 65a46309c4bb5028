"""The key-value store: its state machine, key history, leases and watch index."""
