"""The faults of simulated runs, and the kinds of run that are built around one of them.

The faults ``wiped``, ``set_back`` and ``cloned`` strike only if another, intact disk has every committed entry, since
no protocol could preserve the entries otherwise. Only ``rolled_back`` among the passing faults loses committed entries.
Its runs require no progress, and a node that stops because its log has diverged gets an empty disk.
"""
