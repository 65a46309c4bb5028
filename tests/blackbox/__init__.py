"""Black-box fault injection against clusters of real ``twistd vbcast`` processes.

``python -m tests.blackbox --seed N --minutes M`` runs a session. See ``docs/contributing/testing.md``.

The nodes' monotonic clocks are 100,000 seconds apart, to expose comparisons between them.

Ten HTTP clients reach all nodes, even partitioned ones. They send linearizable reads, writes, deletes and conditional
writes in all commit modes, to 300 keys and six hot keys. They retry half of the unknown outcomes on another node.

Each *episode* injects one or two faults for 0.3 to 2.5 seconds, often before the cluster has recovered. ``--help``
lists their names.

* Processes are stopped, killed (also at a chosen fsync), frozen (announced, overdue or unannounced), or limited to 20
  ms in every 100 ms. Masters are moved or deposed.
* Networks are partitioned (also one-way, partially or repeatedly), reset connections, lose up to 40% of packets, or
  carry 64 or 256 kbit/s.
* Wall clocks jump by up to a day.
* Disks take up to 1.2 s longer per fsync, fail, or fill up. A failure must be logged and cause exit status 1; a full
  disk must need no restart. Any other exit fails the session.

Four faults hit one node of a healthy cluster, the last three in one direction or both:

* ``PauseMachine`` freezes it and loses its packets. Stopped clocks are imitated in Python, so TCP timers keep running.
* ``DropConnections`` silently drops established peer connections.
* ``RefuseTcp`` refuses peer connections, but passes UDP.
* ``DropLarge`` drops packets above 1,400 bytes.

Meanwhile, a 4 KiB write must commit through each other node within 45 seconds, and for ``DropConnections`` through all.
That limit allows for a busy machine; actual times are printed.

Power loss and bit rot are not injected; the simulator covers unsynced writes. A read without a quorum check shows only
after many ``Depose`` and ``CutMaster`` episodes, so ``--thorough`` also runs those alone, and two scenarios:

* ``--story clocks`` steps two wall clocks during an absence, which must have no effect.
* ``--story last-disk`` partitions one of three nodes and fails another's disk, after which no request may succeed.

All nodes must serve clients within 90 seconds of the last fault. Then:

* ``tests/blackbox/history.py`` requires identical logs without gaps, of which each incarnation applied a prefix, keys
  that match them, and no logged bug.
* ``txvbcast/sim/checks/history_check.py`` checks every response and the real-time order against a replay of the log,
  which must lack rejected, duplicate and unrequested writes.
* ``txvbcast/sim/checks/linearizability.py`` searches for each key's linearization without the log. Reaching its step
  limit is a failure.

The checks must also reject four planted anomalies: a stale read, an altered result, a lost write and swapped
transactions.
"""
