"""The ``qmp`` adapter: detects VM changes through the QEMU Machine Protocol, for guests that libvirt does not manage.

``protocol`` speaks QMP, ``machine`` derives the VM changes from QEMU's state, and ``adapter`` reports them to the node.
"""

from txvbcast.adapters.qmp.adapter import make

__all__ = ["make"]
