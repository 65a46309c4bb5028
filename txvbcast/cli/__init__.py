"""The ``vbcast`` command, with its subcommands grouped by subject."""
