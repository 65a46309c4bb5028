"""Write a bbolt database as a stream, holding only one node per tree level in memory.

Trees are built from the leaves up. The meta pages come first in the file but depend on all other pages, so a caller
generates the pages twice: once to count them, and once to send them.
"""

from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Final

import attrs

from txvbcast.api.etcd.dbfile import bolt

PAGE_BYTES: Final = 4096
#: The two meta pages and an empty freelist precede the trees.
_FREELIST: Final = 2

#: Keys with their values, in key order.
Items = Iterable[tuple[bytes, bytes]]


@attrs.define
class _Level:
    """The elements of one tree level that are not written yet. A branch's values are its children's page IDs."""

    items: list[tuple[bytes, bytes]] = attrs.field(factory=list)
    size_bytes: int = bolt.PAGE.size


class BoltWriter:
    """An encoder for one database.

    :ivar pages: the number of pages so far, including those of :meth:`head`.
    :ivar elements: the number of elements in those pages.
    """

    def __init__(self, page_bytes: int = PAGE_BYTES) -> None:
        self.pages = _FREELIST + 1
        self.elements = 0
        self._page_bytes = page_bytes
        self._root = 0

    def body(self, buckets: Mapping[bytes, Items]) -> Iterator[bytes]:
        """Yield the pages that follow :meth:`head`, one node at a time. Call this only once."""
        roots = []
        for name in sorted(buckets):
            root = yield from self._tree(buckets[name], 0)
            roots.append((name, bolt.BUCKET.pack(root, 0)))
        self._root = yield from self._tree(roots, bolt.IS_BUCKET)

    def head(self) -> bytes:
        """Return the first pages of the database. :meth:`body` must have been read to its end."""
        meta = bolt.Meta(bolt.MAGIC, bolt.VERSION, self._page_bytes, 0, self._root, 0, _FREELIST, self.pages, 0)
        pages = [bolt.PAGE.pack(page, bolt.META_PAGE, 0, 0) + meta._replace(transaction=page).pack() for page in (0, 1)]
        pages.append(bolt.PAGE.pack(_FREELIST, bolt.FREELIST_PAGE, 0, 0))
        return b"".join(page.ljust(self._page_bytes, b"\0") for page in pages)

    def _tree(self, items: Items, flags: int) -> Generator[bytes, None, int]:
        """Yield the nodes of a tree, and return the page ID of its root."""
        levels = [_Level()]
        for item in items:
            yield from self._add(levels, 0, item, flags)
        height = 0
        while height < len(levels) - 1:
            yield from self._close(levels, height, levels[height].items, flags)
            height += 1
        root = self.pages
        yield self._node(levels[height].items, height, flags)
        return root

    def _add(self, levels: list[_Level], height: int, item: tuple[bytes, bytes], flags: int) -> Iterator[bytes]:
        if height == len(levels):
            levels.append(_Level())
        level = levels[height]
        size_bytes, unused_bytes = _size(item, height), -level.size_bytes % self._page_bytes
        if height:
            is_full = level.size_bytes + size_bytes > self._page_bytes
        else:  # a leaf takes further pages rather than leave more than a quarter of its space unused
            is_full = size_bytes > unused_bytes and 3 * unused_bytes <= level.size_bytes
        level.items.append(item)
        level.size_bytes += size_bytes
        least = 2 if height else 1  # bbolt panics when it rebalances the only child of a branch
        if is_full and len(level.items) >= 2 * least:
            full, level.items = level.items[:-least], level.items[-least:]
            level.size_bytes = bolt.PAGE.size + sum(_size(each, height) for each in level.items)
            yield from self._close(levels, height, full, flags)

    def _close(
        self, levels: list[_Level], height: int, items: list[tuple[bytes, bytes]], flags: int
    ) -> Iterator[bytes]:
        """Write a node, and add it to its parent."""
        reference = items[0][0], self.pages.to_bytes(8, "little")
        yield self._node(items, height, flags)
        yield from self._add(levels, height + 1, reference, flags)

    def _node(self, items: list[tuple[bytes, bytes]], height: int, flags: int) -> bytes:
        elements, contents, distance = [], [], len(items) * bolt.ELEMENT_BYTES
        for key, value in items:
            if height:
                elements.append(bolt.BRANCH_ELEMENT.pack(distance, len(key), int.from_bytes(value, "little")))
                contents.append(key)
            else:
                elements.append(bolt.LEAF_ELEMENT.pack(flags, distance, len(key), len(value)))
                contents.append(key + value)
            distance += len(contents[-1]) - bolt.ELEMENT_BYTES
        size = bolt.PAGE.size + len(items) * bolt.ELEMENT_BYTES + distance
        count = -(-size // self._page_bytes)
        header = bolt.PAGE.pack(self.pages, bolt.BRANCH_PAGE if height else bolt.LEAF_PAGE, len(items), count - 1)
        self.pages += count
        self.elements += len(items)
        return b"".join([header, *elements, *contents, bytes(-size % self._page_bytes)])


def _size(item: tuple[bytes, bytes], height: int) -> int:
    return bolt.ELEMENT_BYTES + len(item[0]) + (0 if height else len(item[1]))
