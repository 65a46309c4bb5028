"""The consensus protocol as a pure state machine. ``Replica.step`` takes an input and returns effects."""
