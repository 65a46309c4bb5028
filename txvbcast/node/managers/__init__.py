"""Call the resource managers: collect votes, apply transactions and capture their data."""
