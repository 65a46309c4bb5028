"""Epoch numbers. An epoch is what Raft calls a term: a counter paired with the id of its only possible master.

Two candidates' epochs never compare equal, because the node id is part of the number.
"""

_NODE_BITS = 16


def pair(number: int, node_id: int) -> int:
    """Return the epoch with counter ``number`` that belongs to ``node_id``."""
    return (number << _NODE_BITS) | node_id


def number_of(epoch: int) -> int:
    """Return the counter of ``epoch``; 0 before the first epoch."""
    return epoch >> _NODE_BITS


def master_of(epoch: int) -> int:
    """Return the node id of the master of ``epoch``; 0 before the first epoch."""
    return epoch & ((1 << _NODE_BITS) - 1)


def text(epoch: int) -> str:
    """Format ``epoch`` for display as ``number.node``."""
    return f"{number_of(epoch)}.{master_of(epoch)}"
