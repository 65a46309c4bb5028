"""A node's durable storage: its log, its election promises and its identity.

``sqlite.py`` implements the store for real nodes, and ``memory.py`` for simulated nodes. Both build on ``base.py``,
which enforces their common rules.
"""
