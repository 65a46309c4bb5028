"""Read a bbolt database from an untrusted file, holding only one path of a tree in memory."""

import os
from collections.abc import Iterator
from io import BufferedIOBase
from typing import IO, Final, NamedTuple, cast

from txvbcast.api.etcd.dbfile import bolt
from txvbcast.errors import StoreError
from txvbcast.wire.limits import FRAME_BYTES_MAX

#: Limits that only a corrupt database exceeds. The first is bbolt's own.
KEY_BYTES_MAX: Final = 32 << 10
DEPTH_MAX: Final = 32
PAGE_SIZES: Final = tuple(1 << bits for bits in range(9, 17))
#: The size limit of a value. A larger one could not be sent to a client or to another node.
VALUE_BYTES_MAX: Final = FRAME_BYTES_MAX


class Extent(NamedTuple):
    """A range of bytes in a file."""

    offset: int
    size: int


def corrupt(offset: int, why: str) -> StoreError:
    """Return the error for an etcd snapshot that is corrupt at byte ``offset``."""
    return StoreError(f"the etcd snapshot is corrupt at byte {offset}: {why}")


def read_extent(file: IO[bytes], extent: Extent) -> bytes:
    """Read a range of bytes.

    :raises StoreError: the range is too large, or the file ends within it.
    """
    offset, size = extent
    if size > VALUE_BYTES_MAX:
        raise StoreError(f"the etcd snapshot has a record of {size} bytes at byte {offset}; the limit is 32MiB")
    file.seek(offset)
    # Pages are in no order, and read() would fill the file's whole buffer for each.
    data = cast(BufferedIOBase, file).read1(size)
    data += file.read(size - len(data))
    if len(data) < size:
        raise corrupt(offset + len(data), "the file is truncated")
    return data


class BoltReader:
    """The top-level buckets of a bbolt database. All methods raise StoreError if the database is corrupt.

    :ivar size_bytes: the size of the database. The file may be longer.
    :ivar has_corrupt_meta: whether one of the two meta pages is corrupt. As in bbolt, the other one is then used.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        metas = self._valid_metas()
        if not metas:
            raise corrupt(0, "neither meta page has a valid checksum")
        self.has_corrupt_meta = len(metas) == 1
        self._meta = max(metas, key=lambda meta: meta.transaction)
        self.size_bytes = self._meta.pages * self._meta.page_bytes
        found = file.seek(0, os.SEEK_END)
        if found < self.size_bytes:
            raise StoreError(f"the etcd snapshot is truncated: it has {found} of {self.size_bytes} bytes")

    def has_bucket(self, name: bytes) -> bool:
        """Return whether the database has a bucket called ``name``."""
        return self._find_bucket(name) is not None

    def items(self, name: bytes) -> Iterator[tuple[bytes, Extent]]:
        """Yield the keys of a bucket in order, each with the location of its value. A missing bucket has no keys."""
        root = self._find_bucket(name)
        for flags, key, value in () if root is None else self._walk(root):
            if flags & bolt.IS_BUCKET:
                raise corrupt(value.offset, "unexpected nested bucket")
            yield key, value

    def _valid_metas(self) -> list[bolt.Meta]:
        first = self._read_meta(0)
        if first is not None:
            return [meta for meta in (first, self._read_meta(first.page_bytes)) if meta is not None]
        size = self._file.seek(0, os.SEEK_END)
        for offset in PAGE_SIZES:  # only a meta page tells the page size, and thus where the second one is
            second = self._read_meta(offset) if 2 * offset <= size else None
            if second is not None and second.page_bytes == offset:
                return [second]
        return []

    def _read_meta(self, offset: int) -> bolt.Meta | None:
        """Return the meta page at ``offset``, or None if its checksum does not match."""
        data = read_extent(self._file, Extent(offset + bolt.PAGE.size, bolt.META.size + bolt.CHECKSUM_BYTES))
        meta = bolt.Meta(*bolt.META.unpack_from(data))
        if meta.magic != bolt.MAGIC or meta.pack() != data:
            return None
        if meta.version != bolt.VERSION:
            raise StoreError(f"the etcd snapshot has bbolt format {meta.version}, but this txvbcast reads only 2")
        if meta.page_bytes not in PAGE_SIZES:
            raise corrupt(offset, f"invalid page size of {meta.page_bytes} bytes")
        return meta

    def _find_bucket(self, name: bytes) -> Extent | None:
        """Return the location of a bucket's root node."""
        for flags, key, (offset, size) in self._walk(self._locate(self._meta.root, 0)):
            if key != name:
                continue
            if not flags & bolt.IS_BUCKET or size < bolt.BUCKET.size:
                raise corrupt(offset, "invalid bucket header")
            root, _ = bolt.BUCKET.unpack(read_extent(self._file, Extent(offset, bolt.BUCKET.size)))
            return self._locate(root, offset) if root else Extent(offset + bolt.BUCKET.size, size - bolt.BUCKET.size)
        return None

    def _locate(self, page: int, referrer: int) -> Extent:
        """Return the location of the node that starts on ``page``, to which the node at byte ``referrer`` points."""
        if not 2 <= page < self._meta.pages:
            raise corrupt(referrer, f"page {page} does not exist")
        offset = page * self._meta.page_bytes
        found, _, _, overflow = bolt.PAGE.unpack(read_extent(self._file, Extent(offset, bolt.PAGE.size)))
        if found != page or page + overflow >= self._meta.pages:
            raise corrupt(offset, f"page {page} has an invalid header")
        return Extent(offset, (1 + overflow) * self._meta.page_bytes)

    def _walk(self, root: Extent) -> Iterator[tuple[int, bytes, Extent]]:
        """Yield the flags, key and value location of each leaf element of a tree."""
        path, last_key = [iter((root,))], b""
        unvisited_bytes = self.size_bytes  # ends the walk if nodes are shared or overlap
        while path:
            node = next(path[-1], None)
            if node is None:
                path.pop()
                continue
            unvisited_bytes -= node.size
            if unvisited_bytes < 0 or len(path) > DEPTH_MAX:
                raise corrupt(node.offset, "the pages do not form a tree")
            kind, elements = self._read_node(node)
            if kind == bolt.BRANCH_PAGE:
                path.append(self._children(node, elements))
                continue
            for flags, key, value in self._leaf_items(node, elements):
                if key <= last_key:
                    raise corrupt(node.offset, "the keys are out of order")
                last_key = key
                yield flags, key, value

    def _read_node(self, node: Extent) -> tuple[int, bytes]:
        """Return the kind of a node, and its table of elements."""
        _, kind, count, _ = bolt.PAGE.unpack(read_extent(self._file, Extent(node.offset, bolt.PAGE.size)))
        size = count * bolt.ELEMENT_BYTES
        if kind != bolt.LEAF_PAGE and (kind != bolt.BRANCH_PAGE or not count) or bolt.PAGE.size + size > node.size:
            raise corrupt(node.offset, "expected a branch or leaf page")
        return kind, read_extent(self._file, Extent(node.offset + bolt.PAGE.size, size))

    def _children(self, node: Extent, elements: bytes) -> Iterator[Extent]:
        return (self._locate(page, node.offset) for _, _, page in bolt.BRANCH_ELEMENT.iter_unpack(elements))

    def _leaf_items(self, node: Extent, elements: bytes) -> Iterator[tuple[int, bytes, Extent]]:
        element = node.offset + bolt.PAGE.size
        end = element + len(elements)
        for flags, distance, key_bytes, value_bytes in bolt.LEAF_ELEMENT.iter_unpack(elements):
            begin, previous_end = element + distance, end
            end = begin + key_bytes + value_bytes
            if begin < previous_end or end > node.offset + node.size or key_bytes > KEY_BYTES_MAX:
                raise corrupt(element, "a key or value has an invalid position or size")
            yield flags, read_extent(self._file, Extent(begin, key_bytes)), Extent(begin + key_bytes, value_bytes)
            element += bolt.ELEMENT_BYTES
