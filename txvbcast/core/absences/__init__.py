"""Announced absences: how a node leaves and returns, and how one node announces for another.

This package owns the patent's three messages (INACTIVE, RESUMED and NORMAL) on the side of their sender, and the
statistics of past absences.

It may use ``master``, ``elections``, ``replication``, ``transactions``, ``terms``, ``queue``, ``node_states``,
``disks`` and ``base``.

Before it announces a deferrable change, a node finishes its flights. A master then orders the entry that marks it
inactive, and hands over. Each step may take one heartbeat timeout. Meanwhile the node votes, but proposes nothing new.
It also holds back the confirmation, for at most one heartbeat timeout, while transactions that it accepted before the
announcement lack their results.
"""
