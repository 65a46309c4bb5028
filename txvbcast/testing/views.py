"""Find a view of a streaming resource manager that is not fixed, and so shows later commits."""

import contextlib
import os.path
from collections.abc import Callable, Iterator
from typing import Final

from txvbcast.testing.guarded import Guard
from txvbcast.testing.mistakes import Evidence
from txvbcast.testing.states import SnapshotFailed

#: A message quotes this many bytes before and after the first difference.
_CONTEXT_BYTES: Final = 12


def check_view(guard: Guard, chunks_before: int, commit: Callable[[], None]) -> None:
    """Compare the dump of an idle manager with that of a view which stays open during commits.

    :param chunks_before: the number of chunks to read before the commits.
    :param commit: commits transactions, and waits until the manager has applied them.
    """
    with _as_snapshot_failure():
        expected = guard.dump()
        if guard.dump() != expected:
            return  # the same state has several encodings
        view = guard.call("open_snapshot")
    try:
        with _as_snapshot_failure():
            found = guard.read_view(view, chunks_before)
        guard.has_open_view = True
        commit()
        with _as_snapshot_failure():
            found += guard.read_view(view)
    finally:
        guard.has_open_view = False
        with _as_snapshot_failure():
            guard.close_view(view)
    if found != expected and not guard.has_hung:
        offset = len(os.path.commonprefix([found, expected]))
        part = slice(max(0, offset - _CONTEXT_BYTES), offset + _CONTEXT_BYTES)
        moment = "between two calls of read()" if chunks_before else "between open_snapshot() and the first read()"
        raise Evidence(
            f"after commits {moment}, the dump has {found[part]!r} instead of {expected[part]!r} near byte {offset}; "
            "fix the view before open_snapshot() ends, and note that most databases fix a transaction's view only at "
            "its first query",
            "view",
        )


@contextlib.contextmanager
def _as_snapshot_failure() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise SnapshotFailed(f"open_snapshot() or its view raised {error!r}") from error
