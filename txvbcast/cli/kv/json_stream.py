"""Read the entries of large JSON documents one at a time: arrays, etcd's range responses, and single objects."""

import json
import re
from collections.abc import Iterator
from typing import IO, Any, Final

from txvbcast.cli.kv.jsonl import ENTRY_CHARS_MAX, TOO_DEEP, TOO_LONG, reject_duplicates

_CHUNK_CHARS: Final = 1 << 16
#: A value that ends or fails this close to the end of the buffer may continue in the next chunk.
_TOKEN_CHARS_MAX: Final = 64
_FIELDS_MAX: Final = 100
#: Concatenated files can have a byte order mark before any document.
_SPACE: Final = re.compile("[ \t\r\n\ufeff]*")
_decoder = json.JSONDecoder(object_pairs_hook=reject_duplicates)


class JsonStream:
    """A parser for a sequence of JSON documents, which holds only about one entry in memory.

    :ivar omits_keys: whether a response of etcd says that its range has more keys.
    :ivar omits_values: whether a response of etcd has keys, but no value.
    """

    def __init__(self, file: IO[str]) -> None:
        self.omits_keys = self.omits_values = False
        self._file = file
        self._buffer = ""
        self._at = 0
        self._line = 1  # the line number at the start of the buffer

    @property
    def line(self) -> int:
        """The number of the line that the parser has reached."""
        return self._line + self._buffer.count("\n", 0, self._at)

    def entries(self) -> Iterator[Any]:
        """Yield the items of each array and of each response's ``kvs``, and every other document as it is.

        An object in ``kvs`` always has ``mod_revision``, which marks it as etcd's even if a filter has removed that.

        :raises ValueError: the JSON is invalid or truncated.
        """
        while first := self._peek():
            if first == "[":
                yield from self._array()
            elif first == "{":
                yield from self._object()
            else:
                yield self._value()

    def _array(self) -> Iterator[Any]:
        return (self._value() for _ in self._items("[", "]"))

    def _object(self) -> Iterator[Any]:
        fields: list[tuple[str, Any]] = []
        has_values: set[bool] = set()
        for _ in self._items("{", "}"):
            name = self._value()
            if not isinstance(name, str) or len(fields) == _FIELDS_MAX:
                raise ValueError('expected an object with "key" or "kvs"')
            self._take(":")
            if name == "kvs" and self._peek() == "[":
                for item in self._array():
                    has_values.add(isinstance(item, dict) and bool(item.get("value")))
                    yield {"mod_revision": 0, **item} if isinstance(item, dict) else item
                fields.append((name, None))
            else:
                fields.append((name, self._value()))
        document = reject_duplicates(fields)
        if "key" in document or not document.keys() & {"header", "kvs"}:
            yield document
        else:
            has_only_count = "kvs" not in document and document.get("count") not in (None, 0, "0")
            self.omits_keys |= document.get("more") is True or has_only_count
            self.omits_values |= has_values == {False}

    def _items(self, opening: str, closing: str) -> Iterator[None]:
        """Consume the punctuation of an array or object, and yield wherever the caller has to read an item."""
        self._take(opening)
        if self._peek() == closing:
            self._take(closing)
            return
        yield
        while self._take("," + closing) == ",":
            yield

    def _take(self, expected: str) -> str:
        found = self._peek()
        if not found:
            raise ValueError("the file is truncated")
        if found not in expected:
            raise ValueError(f"invalid JSON: expected {' or '.join(map(repr, expected))}, got {found!r}")
        self._at += 1
        return found

    def _peek(self) -> str:
        """Skip white space, and return the next character, or an empty string at the end of the file."""
        while True:
            space = _SPACE.match(self._buffer, self._at)
            assert space is not None
            self._at = space.end()
            if self._at < len(self._buffer) or not self._fill():
                return self._buffer[self._at : self._at + 1]

    def _value(self) -> Any:
        self._peek()
        while True:
            try:
                value, end = _decoder.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                is_open = error.msg.startswith("Unterminated string")
                if (is_open or len(self._buffer) - error.pos < _TOKEN_CHARS_MAX) and self._fill():
                    continue
                self._at = error.pos
                is_cut = is_open or error.pos == len(self._buffer)
                raise ValueError("the file is truncated" if is_cut else f"invalid JSON: {error.msg}") from None
            except RecursionError:
                raise ValueError(TOO_DEEP) from None
            if len(self._buffer) - end >= _TOKEN_CHARS_MAX or not self._fill():
                self._at = end
                return value

    def _fill(self) -> bool:
        """Read more of the file, and drop what has been parsed. At the end of the file, only return False."""
        unread = len(self._buffer) - self._at
        if unread > ENTRY_CHARS_MAX:
            raise ValueError(TOO_LONG)
        more = self._file.read(max(_CHUNK_CHARS, unread))
        if more:
            self._line, self._buffer, self._at = self.line, self._buffer[self._at :] + more, 0
        return bool(more)
