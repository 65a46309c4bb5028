"""``vbcast watch``: the watcher, which runs on a hypervisor and announces the pauses of members' guests.

The libvirt adapter reports to ``sink.py``, which keeps one object of ``absence.py`` for each guest and kind of VM
change. That object announces, extends and ends absences through the nodes that ``cluster.py`` has found to respond.
"""
