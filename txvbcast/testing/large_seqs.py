"""Give a manager the seqs that follow a recovery, to find a column or a field of 32 bits."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from txvbcast.interfaces import (
    IBatchResourceManager,
    IDatabaseResourceManager,
    IIncrementalResourceManager,
    ISlicedResourceManager,
    Run,
)
from txvbcast.runtime.steps import finish
from txvbcast.testing.dumps import restore_snapshot, take_snapshot
from txvbcast.testing.mistakes import Evidence
from txvbcast.wire.messages import Label, Mode

#: About the seq of a recovery in 2057. Cut to 32 bits, it is still far beyond the log of a test.
LARGE_SEQ: Final = 10**14


def commit_large_seqs(manager: Any, payloads: Sequence[bytes]) -> int:
    """Commit transactions from :data:`LARGE_SEQ` on, behind the back of a node that must not run again.

    :param manager: a manager whose calls are synchronous.
    :returns: the last seq.
    :raises Evidence: the manager has raised an exception.
    """
    for seq, payload in enumerate(payloads, LARGE_SEQ):
        run = Run(manager.name, Mode.TWO_PHASE, f"1.0.{seq}", seq, [0], [payload], [Label(1, manager.name)])
        with _blaming(f"a commit at seq {seq}"):
            if ISlicedResourceManager.providedBy(manager):
                finish(manager.commit_in_slices(run))
            elif IBatchResourceManager.providedBy(manager):
                manager.commit_many(run)
            else:
                manager.commit(next(iter(run)))
    return LARGE_SEQ + len(payloads) - 1


def restore_large_seq(source: Any, target: Any, small_seq: int, seq: int) -> None:
    """Restore one manager from the snapshot of another. An incremental manager gets no rows.

    :param small_seq: the position of ``target``. One that rejects the lack of rows there is not checked.
    :raises Evidence: one of them has raised an exception.
    """
    with _blaming(f"a snapshot or a restore at seq {seq}"):
        if IIncrementalResourceManager.providedBy(source):
            source.changed_rows()
            try:
                target.restore_rows({}, small_seq)
            except Exception:  # noqa: BLE001 - its own snapshots always have rows
                return
            target.restore_rows({}, seq)
        else:
            restore_snapshot(target, take_snapshot(source), seq)


def check_restart(make_manager: Callable[[], Any], owner: Any, small_seq: int, large_seq: int) -> None:
    """Check that a manager starts at a position that it has had.

    :param owner: has the ``cluster_id`` and the ``node_id`` for a manager with a database.
    :param small_seq: the last seq that it has received before :data:`LARGE_SEQ`.
    :param large_seq: the last seq that it has received.
    :raises Evidence: a node would refuse its position.
    """
    with _blaming(f"a restart after seq {large_seq}"):
        manager = make_manager()
        if IDatabaseResourceManager.providedBy(manager):
            manager.start(owner)
            take_snapshot(manager)  # it waits for the end of an outage, as every other stage does before it stops one
    seq = manager.applied_seq
    if not (0 <= seq <= small_seq or LARGE_SEQ - 1 <= seq <= large_seq):
        raise Evidence(f"applied_seq is {seq} at a restart after seq {large_seq}")


@contextlib.contextmanager
def _blaming(what: str) -> Iterator[None]:
    try:
        yield
    except Evidence:
        raise
    except Exception as error:
        raise Evidence(f"{what} raised {error!r}", cause=error) from error
