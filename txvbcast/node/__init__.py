"""The node around the protocol core: it executes effects, applies transactions, and serves requests."""

from txvbcast.runtime.moved_modules import keep_former_paths

keep_former_paths()
