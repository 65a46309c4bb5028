"""The tests of txvbcast. The folders mirror those of the source, and ``cluster`` has the tests of real processes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

#: The root directory of the checkout.
ROOT: Final = Path(__file__).parent.parent

# Commands see a machine without system files, so that no test depends on this machine's platform or changes it.
os.environ["VBCAST_ROOT"] = str(ROOT / "tests" / "no-such-machine")
