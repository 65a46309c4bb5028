"""The options, clean-up and error reports that the example's scripts share."""

import signal
import sys
import tempfile
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def argument_parser(description: str | None) -> ArgumentParser:
    parser = ArgumentParser(description=description)
    parser.add_argument("--postgres", type=Path, metavar="DIR", help="where PostgreSQL is installed (default: search)")
    return parser


def _exit(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not interrupt the clean-up
    sys.exit(128 + number)


@contextmanager
def workspace() -> Iterator[Path]:
    """Yield a temporary directory. A signal or an ``OSError`` unwinds the block, and exits without a traceback."""
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, _exit)
    try:
        with tempfile.TemporaryDirectory(prefix="bank-nodes-") as directory:
            yield Path(directory)
    except OSError as error:
        sys.exit(f"error: {error}")
