"""Tests that the manual agrees with the code. ``TXVBCAST_REWRITE_DOCS=1`` regenerates the generated pages."""
