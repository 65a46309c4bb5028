"""Make other people's text safe to show."""

from typing import Final

#: Precedes the output of a user's program in a message. Diagnostic bundles and limited users get nothing after it.
OUTPUT_MARK: Final = "; output: "

#: The longest error message that a client receives whole. It leaves room for the longest reason of a veto.
MESSAGE_CHARS_MAX: Final = 1500
#: The same for the refusal of a malformed request.
REFUSAL_CHARS_MAX: Final = 600
#: How much a client receives of each end of a longer message.
_END_CHARS: Final = 250


def abridged(message: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Omit the middle of an overlong error message, which is where it quotes the input."""
    if len(message) <= chars_max:
        return message
    return f"{message[:_END_CHARS]}[{len(message) - 2 * _END_CHARS} characters omitted]{message[-_END_CHARS:]}"


def printable(text: str) -> str:
    """Escape newlines and other control characters in ``text``, so that it is safe to print on a terminal."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def printable_lines(text: str) -> str:
    """Like :func:`printable`, but keep newlines and tabs."""
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in text.split("\n"))


def quote_output(problem: str, output: str) -> str:
    """Append a program's output, if it has any, to the description of its failure."""
    return f"{problem}{OUTPUT_MARK}{output}" if output else problem


def without_output(problem: str) -> str:
    """Remove what :func:`quote_output` has appended."""
    return problem.partition(OUTPUT_MARK)[0]
