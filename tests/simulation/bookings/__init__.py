"""Booking runs: rivals compete for seats, while faults aim at the votes and callers resubmit their requests.

These runs check invariants 50 to 54 and 57. An in-process manager, external instances or the key-value store reserve
the seats. Some callers also settle their requests, whose attempts may still wait in sockets, paused nodes or forwards.
The checks see only responses, managers' calls, and the log's request IDs.
"""
