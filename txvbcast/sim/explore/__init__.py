"""A model checker that exhaustively searches the states of small clusters."""
