"""The layout of a bbolt database, as written by a little-endian machine.

A database is a sequence of pages of one size. The first two are meta pages, which point to the root bucket. A bucket is
a B+tree of branch and leaf nodes, each of which takes one or more consecutive pages. The values of the root bucket are
the other buckets.
"""

import struct
from typing import Final, NamedTuple

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2

#: A page header: the page ID, the kind, the number of elements, and the number of further pages that the node takes.
PAGE: Final = struct.Struct("<QHHI")
BRANCH_PAGE: Final = 0x01
LEAF_PAGE: Final = 0x02
META_PAGE: Final = 0x04
FREELIST_PAGE: Final = 0x10

#: A branch element: the offset of its key from the element, the size of the key, and the child's page ID.
BRANCH_ELEMENT: Final = struct.Struct("<IIQ")
#: A leaf element: flags, the offset of its key from the element, and the sizes of the key and of the value after it.
LEAF_ELEMENT: Final = struct.Struct("<IIII")
ELEMENT_BYTES: Final = 16
#: The flag of a leaf element whose value is a bucket.
IS_BUCKET: Final = 0x01
#: A bucket: its root's page ID and a sequence number. If the page ID is 0, the bucket's only leaf follows inline.
BUCKET: Final = struct.Struct("<QQ")

#: The content of a meta page: the fields of :class:`Meta`, and their checksum.
META: Final = struct.Struct("<IIIIQQQQQ")
CHECKSUM_BYTES: Final = 8


class Meta(NamedTuple):
    """The fields of a meta page.

    :ivar root: the page ID of the root bucket.
    :ivar pages: the number of pages in the database.
    :ivar transaction: the ID of the transaction that wrote this meta page. The later of the two pages is valid.
    """

    magic: int
    version: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    freelist: int
    pages: int
    transaction: int

    def pack(self) -> bytes:
        """Encode the fields, followed by their 64-bit FNV-1a checksum."""
        data, checksum = META.pack(*self), 0xCBF29CE484222325
        for byte in data:
            checksum = (checksum ^ byte) * 0x100000001B3 % (1 << 64)
        return data + checksum.to_bytes(CHECKSUM_BYTES, "little")


def is_database(head: bytes) -> bool:
    """Return whether a file that starts with ``head`` is a bbolt database."""
    return head.startswith(MAGIC.to_bytes(4, "little"), PAGE.size)
