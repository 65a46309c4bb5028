"""Booking runs: rivals compete for seats, while faults aim at the votes and callers resubmit their requests.

Booking runs check invariants 50 to 54 and 57. Rivals ask different nodes for one seat, which an in-process manager,
external instances or the key-value store reserve. Announcements, failures, restarts and membership changes strike at
the votes, and callers resubmit until their result is definite. Three in ten also settle their requests, whose attempts
may still wait in sockets, paused nodes or forwards. Half of these runs remember at most 20 sessions. The checks see
only responses, managers' calls, and the log's request IDs.
"""
