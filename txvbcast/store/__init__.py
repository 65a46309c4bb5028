"""A node's durable storage: its log, its election promises and its identity.

``sqlite.py`` has the store of a real node, and ``memory.py`` that of a simulated node. Both build on ``base.py``, which
enforces the rules that they share.
"""
