"""The master's decisions on what enters the log.

This package owns the ordering of flights, the failure detector that records the members' standings, the return of
votes, and membership changes.

It may use ``elections``, ``replication``, ``transactions``, ``terms``, ``queue``, ``node_states``, ``disks`` and
``base``.
"""
