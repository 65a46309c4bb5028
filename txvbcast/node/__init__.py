"""The node around the protocol core: it executes effects, applies transactions, and serves requests."""
