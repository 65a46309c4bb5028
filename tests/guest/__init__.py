"""Members in real guests, which libvirt pauses, migrates and rolls back, with and without ``vbcast watch libvirt``.

A guest is rolled back while the only other copy of ten writes is down. Each sign must save them on its own, and each
control must lose them:

* For a revert, the sign is the watcher's report or ``<genid/>``, and the control has neither.
* For a boot from a disk snapshot, the sign is the freeze hook's absence, and the control has no ``--quiesce``.
"""
