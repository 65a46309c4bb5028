"""The version of this software, for layers that may not import the top-level package."""

from typing import Final

VERSION: Final = "0.14.0"
