"""An alias of ``txvbcast.config.file``, for programs that import it under this earlier name."""

from txvbcast.config.file import *  # noqa: F403
