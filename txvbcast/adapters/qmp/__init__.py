"""The ``qmp`` adapter: detects VM changes through the QEMU Machine Protocol, for guests that libvirt does not manage.

The ``protocol`` module implements QMP, the ``machine`` module derives the VM changes from QEMU's state, and the
``adapter`` module reports them to the node.

The adapter cannot defer a change. QEMU's ``pause-before-switchover`` would not help, because that capability stops the
guest first and would lengthen the pause.
"""

from txvbcast.adapters.qmp.adapter import make

__all__ = ["make"]
