"""Black-box fault injection against clusters of real ``twistd vbcast`` processes.

``python -m tests.blackbox --seed N --minutes M`` runs a session. See ``docs/contributing/testing.md``.

The nodes' monotonic clocks are far apart, to expose comparisons between them. Stopped clocks are imitated in Python, so
TCP timers keep running.

HTTP clients reach all nodes, even partitioned ones. They send linearizable reads, writes, deletes and conditional
writes in all commit modes, and retry some unknown outcomes on another node.

Each *episode* injects one or two faults, often before the cluster has recovered. A disk failure must be logged and
cause exit status 1, and a full disk must need no restart. Any other exit fails the session.

``PauseMachine``, ``DropConnections``, ``RefuseTcp`` and ``DropLarge`` hit one node of a healthy cluster. Meanwhile, a
large write must commit through each other node, and for ``DropConnections`` through all.

A read without a quorum check shows only after many ``Depose`` and ``CutMaster`` episodes, so ``--thorough`` also runs
those alone, and two scenarios:

* ``--story clocks`` steps two wall clocks during an absence, which must have no effect.
* ``--story last-disk`` partitions one of three nodes and fails another's disk, after which no request may succeed.

All nodes must serve clients again after the last fault. These checks follow:

* ``tests/blackbox/history.py`` requires identical logs without gaps, of which each incarnation applied a prefix, keys
  that match them, and no logged bug.
* ``tests/simulation/checks/history_check.py`` checks every response and the real-time order against a replay of the
  log, which must lack rejected, duplicate and unrequested writes.
* ``tests/simulation/checks/linearizability.py`` searches for each key's linearization without the log. Reaching its
  step limit is a failure.

The checks must also reject four planted anomalies: a stale read, an altered result, a lost write and swapped
transactions.
"""
