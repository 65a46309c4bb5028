"""Tests of ``examples/sql_seats``, with real nodes and databases.

``bench.py`` creates a three-node cluster for each value of ``--rows``. Once each node has its first snapshot, these
steps follow:

* ``snapshot``: all nodes are defragmented at once, so each dumps its database and merges its snapshot's files.
* ``join``: a fourth member starts with an empty table, and becomes a normal voter with a current database.
* ``restart``: node 3 is shut down cleanly, starts, and becomes normal with a current database.
* ``backup``: ``vbcast backup`` reads a complete file from node 3.

Nodes 1 and 2 each receive SQL transactions and key-value puts at a fixed rate, from one sender for each kind. The
senders use the HTTP API, and neither retry nor fail over. A Python client keeps a lease alive. ``--timeout`` sets both
the requests' timeout and the lease's TTL. The columns are:

* longest gap: The longest time between two successes of one sender. A gap that overlaps the step counts in full.
* lease: ``lost`` if the client has reported a loss, or the lease's key is gone.
* peak MiB by node: The highest ``VmHWM`` since the node first started. It excludes the database server.
* dump: The size of a snapshot, which holds almost nothing else.
* peak of a data directory: The highest sampled disk use of any node. It excludes the database.
* restart reloads the table: Whether the ``xmin`` of a row that the load leaves alone has changed.
"""
