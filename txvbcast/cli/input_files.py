"""Look at the start of an input file before reading it, even if the file is a pipe."""

import io
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any


class _Replayed(io.RawIOBase):
    """A stream of ``head``, followed by the rest of ``file``."""

    def __init__(self, head: bytes, file: IO[bytes]) -> None:
        self._head = io.BytesIO(head)
        self._file = file

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._head.read(len(buffer)) or self._file.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def peek(file: IO[bytes], count: int) -> tuple[bytes, IO[bytes]]:
    """Return the first ``count`` bytes of ``file``, and a stream of all its bytes to use in its place."""
    at_start = file.seekable() and not file.tell()
    head = file.read(count)
    if not at_start:
        return head, io.BufferedReader(_Replayed(head, file))
    file.seek(0)
    return head, file


@contextmanager
def seekable(file: IO[bytes]) -> Iterator[IO[bytes]]:
    """Provide ``file`` itself if it is seekable, and otherwise a private temporary copy."""
    if file.seekable():
        yield file
        return
    with tempfile.TemporaryFile() as copy:
        shutil.copyfileobj(file, copy)
        yield copy
