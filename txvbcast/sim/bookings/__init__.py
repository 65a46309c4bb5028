"""Booking runs: rivals compete for seats, while faults aim at the votes and callers resubmit their requests."""
