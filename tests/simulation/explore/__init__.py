"""A model checker that exhaustively searches the states of small clusters.

The parts around the replicas are modelled as follows:

* network: A message may arrive at any time after it was sent, any number of times, in any order, or never. Messages to
  a node are dropped when it crashes. Only the latest heartbeat and reply are in transit for each pair of nodes.
* disk: In scopes that can lose unsynced writes, writes wait for a ``sync`` event, and a crash keeps all or none of
  them. Elsewhere writes are durable immediately, since other nodes cannot tell a slow disk from a slow message.
* time: Each node has its own clock. It advances only when a heartbeat timeout passes without input from one or all
  peers, a heartbeat is due, or the node resumes after a pause. Times are only as precise as timeouts require.
* reactor turns: Messages that accumulate during a turn are sent at its end, as in the driver.
* elections: In a single event, the candidate and enough other nodes time out the master, and the candidate sends PROBE
  and CLAIM.
* clients: Each submission is a separate flight.

Each scope reduces its state space by dropping some message types, and by delivering others within the step that sends
them; see :mod:`tests.simulation.explore.scopes`.

This omits schedules but adds no impossible ones, so every counterexample is real. Bugs that need other schedules are
left to random simulation. There is no symmetry reduction, because node IDs determine the preferred master and are part
of each epoch.
"""
