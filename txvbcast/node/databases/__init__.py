"""Call, monitor, dump, reload and scan the resource managers that have a database.

The managers, the snapshotter and the apply stage import this package. It sees them only through protocols.
"""
