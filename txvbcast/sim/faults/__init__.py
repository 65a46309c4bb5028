"""The faults of simulated runs, and the kinds of run that are built around one of them.

The simulator erases, rolls back or clones a disk (the faults ``wiped``, ``set_back`` and ``cloned``) only if another,
intact disk has every applied entry, since no protocol could preserve the entries otherwise. After the faults end, a
simulated operator declares a disk lost if the nodes are still waiting for it.

``txvbcast.sim.options.Options`` lists all options of a run. These options and faults need more explanation:

* ``comings``: Membership changes occur alongside other faults. ``joined`` adds a member or learner, and ``left``
  removes a member or promotes a learner. Removed nodes are sometimes restarted, and must learn of their removal.
* ``rolled_back`` fault: Disks lose committed entries, with or without their promises. Only invariant 23 is checked, and
  progress is not required. A node that stops because its log has diverged gets an empty disk.
* ``queued`` fault: Several nodes queue for absences at once, and pause only when confirmed. There are no other faults,
  vetoes or overload, so every transaction must commit.
* ``evacuated`` fault: Most or all nodes announce an absence and keep running, and ``response_timeout.inactive`` is 0.
  Again, every transaction must commit.
* link faults: While datagrams pass, established connections are silently dropped in one direction or both, TCP is
  blocked, or large packets are dropped.
* ``pauses_lose_packets``: A paused node's packets are lost, and TCP retransmits them with a backoff. Otherwise they
  wait, as after SIGSTOP.
* ``aimed``: Further faults strike at an acknowledgement, resumption, new term, quorum check, forwarded request, write,
  fetch, transfer or lease expiry, and reads on all nodes follow. With ``kv_clients`` and up to five nodes, the run ends
  with such faults alone.
* ``history_changes``: The key history keeps only 3 or 20 changes, so that watches need the event buffer.
* ``full_disks``: Disks fill up for up to 7 s, and an operator defragments them. A node whose required snapshot does not
  fit stops.
"""

# This package has the name under which released versions have that module.
from txvbcast.sim.faults.injection import *  # noqa: F403
