"""Hypothesis with fixed seeds and no time limits. Import ``given`` and ``settings`` from here."""

from hypothesis import HealthCheck, given, settings

__all__ = ["given", "settings"]

settings.register_profile("seeded", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")
