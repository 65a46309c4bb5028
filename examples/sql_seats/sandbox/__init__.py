"""Temporary databases and nodes on this machine, for the demo and the benchmark."""
