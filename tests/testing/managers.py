"""Resource managers with and without mistakes."""

import gzip
import json
import pickle
import random
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path

from zope.interface import implementer

from txvbcast import Refused, Tx
from txvbcast.interfaces import IIncrementalResourceManager, ISlicedResourceManager, Run

PAYLOADS = (b"1", b"2", b"5", b"-3")


class Tally:
    """A correct manager. No result depends on ``count``."""

    name, applied_seq = "tally", 0

    def __init__(self) -> None:
        self.total, self.count = 0, 0
        self.reserved: dict[tuple[str, int], int] = {}

    def prepare(self, tx: Tx) -> bool | Refused:
        if self.total + int(tx.payload) < 0:
            return Refused("negative")
        self.reserved[tx.flight, tx.index] = int(tx.payload)
        return True

    def commit(self, tx: Tx) -> bytes:
        self.total += self.amount(tx)
        self.count += 1
        return b"%d" % self.total

    def amount(self, tx: Tx) -> int:
        self.abort(tx)
        return int(tx.payload)

    def abort(self, tx: Tx) -> None:
        self.reserved.pop((tx.flight, tx.index), None)

    def snapshot(self) -> bytes:
        return b"%d %d" % (self.total, self.count)

    def restore(self, state: bytes, seq: int) -> None:
        self.total, self.count = map(int, state.split())


class Untidy(Tally):
    """A correct manager with node-specific attributes, whose snapshots of one state differ."""

    def __init__(self) -> None:
        super().__init__()
        self.lock, self.votes, self.busy_s, self._commits = threading.Lock(), 0, 0.0, 0

    def prepare(self, tx: Tx) -> bool | Refused:
        self.votes += 1
        return super().prepare(tx)

    def commit(self, tx: Tx) -> bytes:
        self.busy_s += -time.time() + time.time()
        self._commits += 1
        return super().commit(tx)

    def snapshot(self) -> bytes:
        return gzip.compress(pickle.dumps((super().snapshot(), time.time())))

    def restore(self, state: bytes, seq: int) -> None:
        super().restore(pickle.loads(gzip.decompress(state))[0], seq)


@implementer(ISlicedResourceManager)
class Sliced(Tally):
    def commit_in_slices(self, run: Run) -> Generator[None, None, list[bytes]]:
        yield
        return [self.commit(tx) for tx in run]

    def suspend(self, seq: int) -> None: ...
    def resume(self) -> None: ...
    def defer_notifications(self) -> None: ...
    def publish(self) -> None: ...


@implementer(IIncrementalResourceManager)
class Rows:
    """A correct incremental manager, which counts each payload."""

    name, applied_seq, row_type = "rows", 0, tuple[int]

    def __init__(self) -> None:
        self.rows: dict[str, tuple[int]] = {}
        self.dirty: dict[str, tuple[int]] = {}

    def prepare(self, tx: Tx) -> bool:
        return True

    def commit(self, tx: Tx) -> bytes:
        key = tx.payload.decode()
        self.rows[key] = self.dirty[key] = (self.rows.get(key, (0,))[0] + 1,)
        return b""

    def abort(self, tx: Tx) -> None: ...

    def changed_rows(self) -> dict[str, tuple[int]]:
        dirty, self.dirty = self.dirty, {}
        return dirty

    def restore_rows(self, rows: dict[str, tuple[int]], seq: int) -> None:
        self.rows, self.dirty = rows, {}


class HasFixedRow(Rows):
    """A correct incremental manager, all of whose snapshots have the row ``version``."""

    def __init__(self) -> None:
        super().__init__()
        self.rows["version"] = self.dirty["version"] = (1,)

    def restore_rows(self, rows: dict[str, tuple[int]], seq: int) -> None:
        assert rows["version"] == (1,)
        super().restore_rows(rows, seq)


class ForgetsChangedRows(Rows):
    def changed_rows(self) -> dict[str, tuple[int]]:
        return {key: row for key, row in super().changed_rows().items() if key != "5"}


class HasRandomRow(Rows):
    def commit(self, tx: Tx) -> bytes:
        self.rows["salt"] = self.dirty["salt"] = (random.getrandbits(32),)
        return b""


class AddsRandomNumbers(Tally):
    def amount(self, tx: Tx) -> int:
        return super().amount(tx) + random.randrange(1000)


class StoresTheTime(Tally):
    def commit(self, tx: Tx) -> bytes:
        self.count += time.time_ns() // 1000
        return super().commit(tx)


class IsRandomOnlyInBroadcasts(Tally):
    required_mode = "broadcast"

    def amount(self, tx: Tx) -> int:
        return super().amount(tx) + (0 if tx.mode.voted else random.randrange(1000))


class OmitsCount(Tally):
    def snapshot(self) -> bytes:
        return b"%d 0" % self.total


class OmitsPrivateField(Tally):
    _ticket = 0

    def commit(self, tx: Tx) -> bytes:
        self._ticket += 1
        return super().commit(tx) + b" %d" % self._ticket


class OmitsLatestPayload(Tally):
    latest = b""

    def commit(self, tx: Tx) -> bytes:
        self.latest = tx.payload
        return super().commit(tx)


class MergesSnapshot(Tally):
    def restore(self, state: bytes, seq: int) -> None:
        total, self.count = map(int, state.split())
        self.total += total


class CannotRestore(Tally):
    def restore(self, state: bytes, seq: int) -> None:
        self.total, self.count = json.loads(state)


class HasEmptySnapshot(Tally):
    def snapshot(self) -> bytes:
        return super().snapshot() if self.count else b""


class RaisesWithoutPrepare(Tally):
    required_mode = "broadcast"

    def amount(self, tx: Tx) -> int:
        return self.reserved.pop((tx.flight, tx.index))


class SkipsUnprepared(Tally):
    required_mode = "2pc"

    def amount(self, tx: Tx) -> int:
        return self.reserved.pop((tx.flight, tx.index), 0)


class RaisesOnFive(Tally):
    def amount(self, tx: Tx) -> int:
        return super().amount(tx) // (int(tx.payload) - 5)


class ForgetsAppliedSeq(Tally):
    """Stores its state, but always starts with an ``applied_seq`` of 0."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.file = directory / "tally"
        if self.file.exists():
            self.restore(self.file.read_bytes(), 0)

    def commit(self, tx: Tx) -> bytes:
        result = super().commit(tx)
        self.file.write_bytes(self.snapshot())
        return result


class StoresSeq(Tally):
    """Stores its state with a position, which passes through ``column`` and, in a restore, ``restored_column``."""

    def __init__(
        self, directory: Path, column: Callable[[int], int] = int, restored_column: Callable[[int], int] = int
    ) -> None:
        super().__init__()
        self._file, self._column, self._restored_column = directory / "tally", column, restored_column
        self._latest = [0, 0]
        if self._file.exists():
            self._latest, self.total, self.count = json.loads(self._file.read_text())
        self.applied_seq = max(0, self._latest[0] - 1)

    def commit(self, tx: Tx) -> bytes:
        if [tx.seq, tx.index] <= self._latest:
            return b""
        result = super().commit(tx)
        self._store(self._column(tx.seq), tx.index)
        return result

    def restore(self, state: bytes, seq: int) -> None:
        super().restore(state, seq)
        self._store(self._restored_column(seq + 1), -1)

    def _store(self, *latest: int) -> None:
        self._latest = list(latest)
        self._file.write_text(json.dumps([latest, self.total, self.count]))
