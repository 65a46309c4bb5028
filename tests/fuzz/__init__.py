"""Coverage-guided fuzzing of all code that parses external input. See ``docs/contributing/testing.md``.

Each module in :data:`TARGETS` provides two functions. ``check(data)`` raises if ``data`` violates a property.
``mutate(data, bytes_max, seed, blind)`` derives a new input, usually one with valid checksums, and otherwise uses
``blind``, the fuzzer's own byte-level mutator. Targets do not depend on the fuzzer, so calling ``check`` replays an
input.

No target may raise an undeclared exception, leave timers behind or log unescaped remote text. In addition:

* ``frames``: however a stream is split, the decoder and a real link agree with a decoder written from the
  specification, and buffer nothing after a bad header.
* ``datagrams``, ``strangers``: only members' unaltered datagrams are accepted, sealed ones only once, and a TLS-only
  link needs a certificate.
* ``client_frames``: every request gets one response, unless the connection is refused.
* ``http2``: the connection answers a ping or closes with a reason, and an independent library accepts its output.
* ``entrances``, ``logins``: clients without credentials are rejected in their own protocol.
* ``etcd_snapshots``: a file is rejected with a reason, or converts to a loadable snapshot.
* ``joins``: only the invitation's secret has an effect. It yields only that node's certificate, and is never logged.
* ``config``: a file survives a round trip, or the error names an existing line.
"""

import importlib
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any, Final

#: The fuzz targets. Each is a module of this package, and has a folder of the same name in :data:`CORPUS`.
TARGETS: Final = (
    "etcd_snapshots",
    "frames",
    "strangers",
    "client_frames",
    "http2",
    "entrances",
    "logins",
    "joins",
    "datagrams",
    "config",
)

CORPUS: Final = Path(__file__).parent / "corpus"

#: Maximum input size. Shorter inputs find the same bugs faster.
INPUT_BYTES_MAX: Final = 2048

#: A hook through which a target reports the kind of an input where Python branch coverage cannot, because MessagePack
#: is decoded in C. The fuzzer keeps and mutates one input of each kind. Without the fuzzer, the hook does nothing.
reached: Callable[[Hashable], None] = lambda kind: None  # noqa: E731


def target(name: str) -> Any:
    """Import and return the module of the target ``name``."""
    return importlib.import_module(f"tests.fuzz.{name}")


def check_of(name: str) -> Callable[[bytes], None]:
    """Return the target's ``check`` function, which raises if its input violates a property."""
    check: Callable[[bytes], None] = target(name).check
    return check
