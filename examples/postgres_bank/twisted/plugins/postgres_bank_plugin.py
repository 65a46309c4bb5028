"""Make the manager available to nodes that have the example's directory on their Python path."""

from bank.manager import Bank

__all__ = ["Bank"]
