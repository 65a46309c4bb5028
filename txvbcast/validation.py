"""An alias of ``txvbcast.config.validation``, for programs that import it under this earlier name."""

from txvbcast.config.validation import *  # noqa: F403
