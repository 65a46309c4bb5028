"""Make the manager available to nodes that have the example's directory on their Python path."""

from seats import Seats

__all__ = ["Seats"]
