"""Announced absences: how a node leaves and returns, and how one node announces for another.

This package owns the patent's three messages (INACTIVE, RESUMED and NORMAL) on the side of their sender, and the
statistics of past absences.

It may use ``master``, ``elections``, ``replication``, ``transactions``, ``terms``, ``queue``, ``node_states``,
``disks`` and ``base``.
"""
