"""Members in real guests, which libvirt pauses, migrates and rolls back, with and without ``vbcast watch libvirt``."""
