"""A master in a real Debian guest, which two libvirt daemons pause with and without ``vbcast watch libvirt``."""
