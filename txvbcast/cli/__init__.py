"""The ``vbcast`` command, with one module or package per subcommand."""
