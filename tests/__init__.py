"""The tests of txvbcast. The folders mirror those of the source, and ``cluster`` has the tests of real processes."""

from __future__ import annotations

from pathlib import Path
from typing import Final

#: The root directory of the checkout.
ROOT: Final = Path(__file__).parent.parent
