"""The choice of the master: when a node campaigns, whom it votes for, and when a master hands over.

This package owns that policy, the judgement of the members' health, this node's knowledge of the current master, and
the operator's requests that affect mastership.

It may use ``replication``, ``transactions``, ``terms``, ``queue``, ``node_states``, ``disks`` and ``base``.
"""
