"""What Python reports about input that is nested too deeply."""

import sys
from typing import Final

#: A part of the message of a RecursionError from C code. Since Python 3.14, the size of the stack sets the limit.
TOO_DEEP: Final = "Stack overflow" if sys.version_info >= (3, 14) else "recursion"
