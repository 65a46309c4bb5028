"""Format results as text."""
