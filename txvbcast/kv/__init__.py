"""The key-value store: its state machine, key history, leases and watch index.

Deleting or comparing a million keys takes a few seconds, so give such a request a longer timeout. Meanwhile, local
reads and watches see the earlier state. Later writes, linearizable reads and the responses to lease renewals wait.

Defragment fails if the disk lacks the space for a second snapshot, or if the node cannot catch up. It also fails if a
resource manager provides no snapshot, or is ahead of the log.

A NOSPACE alarm that a user has raised rejects every put and lease grant. A raised CORRUPT alarm is only reported.

A lease can outlast its TTL:

- A handover keeps the remaining times of up to 500,000 leases. A long stall of the master extends all leases.

- After an unplanned election, a lease continues from its last *checkpoint*, or with its full TTL if it has none. The
  master records the remaining time as a checkpoint after every five minutes without a renewal.

- No lease expires without a quorum. Renewals wait for the next master instead of failing.

A lock's holder that was itself paused first gets a third of the TTL to renew, because the cluster may have suspended
its lease. If the lease was revoked or may have expired already, SIGKILL follows SIGTERM after 2 s.
"""
