"""``vbcast watch``: the watcher, which announces the pauses of members' guests from outside them.

Each guest's adapter reports to a sink (``sink.py``), which keeps one object of ``absence.py`` for each kind of VM
change. That object follows the state machine in ``life_cycle.py``, and announces, extends and ends absences through the
nodes that ``cluster.py`` has found to respond.
"""
