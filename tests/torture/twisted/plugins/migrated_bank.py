"""Make the manager of the schema changes available to the torture's nodes."""

from tests.torture.migrated_bank import MigratedBank

__all__ = ["MigratedBank"]
