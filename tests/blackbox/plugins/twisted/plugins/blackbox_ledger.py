"""Register the ledger as a plugin for a session's nodes."""

from tests.blackbox.ledger import LedgerFactory

ledger = LedgerFactory()
