"""The ``vbcast`` command, with its subcommands grouped by subject."""

from txvbcast.runtime.moved_modules import keep_former_paths

keep_former_paths()
