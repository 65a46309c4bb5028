"""``vbcast demo``: a local cluster that keeps committing while its nodes are frozen or killed in turn."""
