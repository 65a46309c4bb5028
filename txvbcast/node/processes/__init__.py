"""Run hooks, and supervise the child processes of a node."""
