"""The types and the state that all components of a replica share.

This package owns the inputs, effects and signals of a step, the context that queues them, the coverage probes, the log
in memory, the membership table, and the notice of a VM change.

It may use no other part of the core.
"""
