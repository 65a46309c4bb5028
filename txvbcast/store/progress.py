"""The progress file: a separate record of the last durable database transaction and log entry.

A truncated WAL or an older copy of a file is valid in itself, so only a second file can reveal the rollback. The
progress file is never ahead of the durable data: a crash can make it lag, but cannot cause a false report of
corruption. Everything here may raise :class:`OSError`.

A transaction is recorded after it commits, and before it is acknowledged. The log's last seq is recorded within 0.2 s
after appends pause, and every 0.5 s under load. Appends do not wait for that background write, which does not begin
during a database transaction.

The file has two slots of 4096 bytes, which are written alternately. Each slot holds the number of the last database
transaction and the log's last seq, each big-endian in 8 bytes, then their CRC-32, and zero padding. A reader uses the
valid slot with the higher numbers.

Below store format 8 there is no progress file. These faults can then go unnoticed: an older database; a truncated,
deleted or older WAL; a truncated or older open segment; and corruption in the last two WAL transactions, or in the last
append.
"""

import os
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.threads import start_thread
from txvbcast.store.direct_io import BLOCK_BYTES, write_fully
from txvbcast.store.directory import OpenFiles

FILE_NAME: Final = "progress"
#: The end of the log is recorded once no entry has been appended for this long.
IDLE_S: Final = 0.1
#: Under constant load, it is recorded after this many periods of IDLE_S.
BUSY_PERIODS_MAX: Final = 5

#: Writes alternate between two slots in separate blocks, so a torn write leaves the previous value.
_SLOTS: Final = 2
_FIELDS = struct.Struct("!QQ")


class Progress(NamedTuple):
    """The store's durable position, as recorded in the progress file. It never decreases.

    :ivar transaction: the number of a committed database transaction.
    :ivar seq: a seq up to which the log was durable after that transaction and before the next one.
    """

    transaction: int
    seq: int


def _encode(progress: Progress) -> bytes:
    fields = _FIELDS.pack(*progress)
    return (fields + crc32(fields).to_bytes(4, "big")).ljust(BLOCK_BYTES, b"\0")


def _latest_slot(path: Path) -> tuple[Progress, int] | None:
    try:
        with path.open("rb") as file:
            blocks = [file.read(BLOCK_BYTES) for _ in range(_SLOTS)]
    except FileNotFoundError:
        return None
    if any(len(block) < BLOCK_BYTES for block in blocks):
        return None
    slots = [(Progress(*_FIELDS.unpack_from(block)), slot) for slot, block in enumerate(blocks)]
    return max(((progress, slot) for progress, slot in slots if _encode(progress) == blocks[slot]), default=None)


def read_progress(data_dir: Path) -> Progress | None:
    """Return the recorded progress, or None if the file is missing, truncated, or corrupt in both slots."""
    latest = _latest_slot(data_dir / FILE_NAME)
    return None if latest is None else latest[0]


class ProgressFile:
    """Writes the progress file, and creates it if it is missing or invalid.  Any thread may use this object.

    :ivar recorded: the latest progress in the file.
    :ivar files: detects that the file is deleted or replaced.
    """

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self._lock = threading.Lock()
        self._background: threading.Thread | None = None
        self._background_error: Exception | None = None
        latest = _latest_slot(self._path)
        self.recorded, self._slot = latest or (Progress(0, 0), 0)
        self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC | os.O_CLOEXEC, 0o600)
        try:
            # A valid slot is rewritten too: after a failed write it may exist only in the page cache.
            self._write(_encode(self.recorded) * (1 if latest else _SLOTS), self._slot)
            sync_directory(data_dir)
            self.files = OpenFiles([self._path])
        except OSError:
            self.close()
            raise

    def record(self, progress: Progress) -> None:
        """Durably record ``progress``, unless later progress is already recorded."""
        with self._lock:
            if progress > self.recorded:
                slot = (self._slot + 1) % _SLOTS
                self._write(_encode(progress), slot)
                self.recorded, self._slot = progress, slot

    def begin_record(self, progress: Progress) -> None:
        """Record ``progress`` in another thread. The calling thread must call :meth:`wait` next."""

        def run() -> None:
            try:
                self.record(progress)
            except Exception as error:  # noqa: BLE001 - wait() raises it
                self._background_error = error

        thread = threading.Thread(target=run, name="txvbcast-progress-write", daemon=True)
        start_thread(thread)
        self._background = thread

    def wait(self) -> None:
        """Wait until the progress of :meth:`begin_record`, if any, is durable."""
        if self._background is not None:
            self._background.join()
        if self._background_error is not None:
            raise self._background_error

    def _write(self, data: bytes, slot: int) -> None:
        try:
            write_fully(self._descriptor, memoryview(data), slot * BLOCK_BYTES)
        except OSError as error:
            error.filename = self._path
            raise

    def close(self) -> None:
        """Close the file."""
        if self._background is not None:
            self._background.join()
        os.close(self._descriptor)


class ProgressRecorder:
    """A thread that records the log's last seq in the progress file shortly after each append.

    Commits therefore never wait for the progress file.

    :param record: called in that thread to record the current progress.
    """

    def __init__(self, record: Callable[[], object]) -> None:
        self._record = record
        self._appends = 0
        self._pending = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="txvbcast-progress", daemon=True)
        start_thread(self._thread)

    def appended(self) -> None:
        """Note that the log has grown."""
        self._appends += 1
        if not self._pending.is_set():
            self._pending.set()

    def stop(self) -> None:
        """Wait for the current write to the progress file, if any, and stop the thread."""
        self._stopping.set()
        self._pending.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopping.is_set():
            self._pending.wait()
            for _ in range(BUSY_PERIODS_MAX):
                appends = self._appends
                if self._stopping.wait(IDLE_S):
                    return
                if self._appends == appends:
                    break
            self._pending.clear()
            self._record()
