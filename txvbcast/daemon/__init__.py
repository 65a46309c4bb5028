"""The process that hosts a standalone node: logging, signals and systemd integration."""
