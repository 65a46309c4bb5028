"""``vbcast platform``: detect the virtualization platform, and set up the announcement of its pauses."""
