"""What Python reports about input that is nested too deeply."""

from typing import Final

#: A part of the message of a RecursionError from C code. The size of the stack sets the limit.
TOO_DEEP: Final = "Stack overflow"
