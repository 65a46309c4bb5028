"""Black-box fault injection against clusters of real ``twistd vbcast`` processes.

``python -m tests.blackbox --seed N --minutes M`` runs a session. See ``docs/contributing/testing.md``.
"""
