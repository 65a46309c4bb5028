"""External resource managers: client processes that vote on transactions and apply them."""
