"""Generators for the fixed part of the corpus: a valid sample of each kind of input, and many invalid ones.

Only the inputs that the fuzzer has found are stored, in ``corpus/``.
"""

import base64
import math
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from tests.api.grpc import in_memory_port
from tests.config.test_file import FULL, LEAST, REFUSED
from tests.fuzz import CORPUS, bodies, entrances, etcd_snapshots, frames, http2, joins, logins, strangers
from tests.wire import samples as wire_samples
from tests.wire.samples import CLUSTER_ID, enveloped, framed
from txvbcast.api.etcd.proto.messages import WatchCreateRequest, WatchRequest
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HAS_PRIORITY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    PADDED,
    PING,
    WINDOW_BYTES_MAX,
    frame,
    settings,
    window_update,
)
from txvbcast.net.tls import STARTING_BYTES_MAX
from txvbcast.wire import client_messages
from txvbcast.wire.bodies import encode
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.hello import members_digest
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX, FRAME_BYTES_MAX
from txvbcast.wire.messages import DATAGRAM_TYPES, Hello, HelloRefused, MemberLine, Read, StartTls


def valid(target: str) -> dict[str, bytes]:
    """Return a target's valid samples, by name."""
    return dict(_MAKERS[target][0]())


def corpus(target: str) -> dict[str, bytes]:
    """Return a target's valid and invalid samples and its stored inputs, by file name."""
    return {
        **{f"sample-{name}": data for name, data in valid(target).items()},
        **{f"bad-{name}": data for name, data in _MAKERS[target][1]()},
        **{path.name: path.read_bytes() for path in sorted(CORPUS.glob(f"{target}/found-*"))},
    }


# --- frames ------------------------------------------------------------------------------

_FRAME: Final = encode_frame(Read(nonce=9))
_BODY: Final = _FRAME[12:]
_PACK: Final = msgspec.msgpack.encode


def _good_frames() -> Iterator[tuple[str, bytes]]:
    for name, message in bodies.messages().items():
        yield name, encode_frame(message)
    for peer in (1, 3):
        yield f"Hello.of{peer}", encode_frame(frames.hello_of(peer)) + _FRAME


def _bad_frames() -> Iterator[tuple[str, bytes]]:
    yield "nothing", b""
    for count in (1, 3, 4, 8, 11, 12, len(_FRAME) - 1):
        yield f"first-{count}", _FRAME[:count]
    for length in (0, FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1, 2**31, 2**32 - 1):
        yield f"length-{length}", framed(_BODY, number=64, length=length)
    yield "length-2e63", (2**63).to_bytes(8) + _FRAME
    for version in (0, 2, 255):
        yield f"version-{version}", framed(_BODY, number=64, version=version)
    for number in (0, 3, 255):
        yield f"type-{number}", framed(_BODY, number=number)
    for flags in (1, 0x8000):
        yield f"flags-{flags}", framed(_BODY, number=64, flags=flags)
    yield "checksum-wrong", _FRAME[:11] + bytes((_FRAME[11] ^ 1,)) + _FRAME[12:]
    yield "checksum-zero", _FRAME[:8] + bytes(4) + _FRAME[12:]
    yield "many", _FRAME * 80
    yield "good-then-bad", _FRAME + framed(b"\x00", number=64) + _FRAME
    for name, body in _bad_bodies():
        yield f"body-{name}", framed(body, number=64)
    yield from _bad_greetings()


def _bad_bodies() -> Iterator[tuple[str, bytes]]:
    """Yield malformed and unusual variations of a Read body, ``{"nonce": 9}``."""
    key = b"\x81" + _PACK("nonce")
    for name, head in (("array", b"\xdd"), ("map", b"\xdf"), ("text", b"\xdb"), ("bytes", b"\xc6")):
        for count in (2**32 - 1, 2**31, 100):
            yield f"{name}-of-{count}", key + head + count.to_bytes(4)
            yield f"unknown-{name}-of-{count}", b"\x81" + _PACK("other") + head + count.to_bytes(4)
    yield "sum-of-lengths-wraps", b"\x82" + (b"\xdb\xff\xff\xff\xff" + b"\xdb\x00\x00\x00\x01a") * 2
    yield "trailing", key + b"\x09\x09"
    yield "deep", b"\x81" + _PACK("other") + b"\x91" * 1900
    for name, value in _ODD.items():
        yield f"value-{name}", _PACK({"nonce": value})
        yield f"unknown-{name}", _PACK({"nonce": 9, "other": value})
    yield "no-map", _PACK([9])
    yield "missing", _PACK({})
    yield "twice", b"\x82" + _PACK("nonce") + b"\x09" + _PACK("nonce") + b"\x0a"
    yield "not-utf8", b"\x81\xa5n\xffnce\x09"
    yield "value-not-utf8", b"\x82" + _PACK("nonce") + b"\x09" + _PACK("other") + b"\xa2\xc3\x28"
    yield "key-is-a-number", b"\x81\x01\x09"
    yield "key-is-a-map", b"\x81\x80\x09"
    yield "wide-number", key + b"\xcf" + (9).to_bytes(8)
    yield "extension", key + b"\xd4\x05a"
    yield "unused-byte", b"\xc1"


_ODD: Final[dict[str, Any]] = {
    "negative": -1, "2e63-1": 2**63 - 1, "2e63": 2**63, "2e64-1": 2**64 - 1, "nan": math.nan, "inf": math.inf,
    "null": None, "truth": True, "text": "9", "bytes": b"9", "list": [9],
    "nul": "\0", "bidi": "\u202e", "4-byte": "\U0001f600", "nfc": "\xe9", "nfd": "e\u0301",
}  # fmt: skip


def _bad_greetings() -> Iterator[tuple[str, bytes]]:
    """Yield invalid link handshakes."""
    good = frames.hello_of(3)
    crowd = tuple(MemberLine(id=n, name=f"n{n}", peer="a:1") for n in range(1, 1001))
    for name, hello in (
        ("own-id", msgspec.structs.replace(good, node_id=2)),
        ("lower-id", msgspec.structs.replace(good, node_id=1)),
        ("stranger", msgspec.structs.replace(good, node_id=9)),
        ("other-cluster", msgspec.structs.replace(good, cluster_id="x")),
        ("other-name", msgspec.structs.replace(good, cluster_name="a\n\x1b[2Jb" * 60)),
        ("other-version", msgspec.structs.replace(good, version_min=2, version_max=2)),
        ("wrong-digest", msgspec.structs.replace(good, members_digest="0" * 64)),
        ("no-members", _with(good, ())),
        ("self-missing", _with(good, good.members[:2])),
        ("member-twice", _with(good, (*good.members, good.members[0]))),
        ("names-swapped", _with(good, tuple(msgspec.structs.replace(line, name="\u202e\0") for line in good.members))),
        ("1000-members", _with(good, crowd)),
    ):
        yield f"hello-{name}", encode_frame(hello)
    yield "hello-twice", encode_frame(good) * 2
    yield "refused", encode_frame(HelloRefused(reason="\0\n\x1b[2J\u202e" * 200))
    yield "refused-later", encode_frame(good) + _FRAME + encode_frame(HelloRefused(reason="")) + _FRAME


def _with(hello: Hello, members: tuple[MemberLine, ...]) -> Hello:
    return msgspec.structs.replace(hello, members=members, members_digest=members_digest(members))


# --- strangers ---------------------------------------------------------------------------


def _good_strangers() -> Iterator[tuple[str, bytes]]:
    """Yield the messages that nodes send before they have authenticated each other, and a sealed datagram."""
    begun, hello = encode_frame(StartTls(3)), frames.hello_of(3)
    yield "begins-tls", begun + strangers.client_hello()
    yield "offers-tls", encode_frame(msgspec.structs.replace(frames.hello_of(1), tls=True))
    yield "demands-tls", encode_frame(HelloRefused("TLS alone", node_id=1, tls=True))
    yield "has-none", encode_frame(HelloRefused("no certificate", node_id=3))
    yield "of-before", encode_frame(hello) + _FRAME
    yield "sealed", strangers.sealed()


def _bad_strangers() -> Iterator[tuple[str, bytes]]:
    begun, tls, sealed = encode_frame(StartTls(3)), strangers.client_hello(), strangers.sealed()
    hello = encode_frame(frames.hello_of(3))
    for name, data in (
        ("nothing", b""),
        ("plain-behind", hello + _FRAME),
        ("http-behind", b"GET / HTTP/1.1\r\n\r\n"),
        ("cut", tls[:40]),
        ("twice", tls + tls),
        ("longest-record", b"\x16\x03\x01\x40\x00" + tls[5:]),
        ("too-long-a-record", b"\x16\x03\x01\xff\xff" + tls[5:]),
        ("old-version", tls.replace(b"\x03\x04", b"\x03\x01")),
        ("alert", b"\x15\x03\x03\x00\x02\x02\x28"),
    ):
        yield f"tls-{name}", begun + data
    yield "tls-at-once", tls
    yield "tls-late", hello + begun + tls
    yield "offer-and-more", encode_frame(msgspec.structs.replace(frames.hello_of(1), tls=True)) + hello + _FRAME
    yield "too-long", framed(_BODY, number=1, length=STARTING_BYTES_MAX + 1)
    yield "sealed-cut", sealed[:-1]
    yield "sealed-altered", sealed[:40] + bytes((sealed[40] ^ 1,)) + sealed[41:]
    yield "sealed-again", sealed[:15] + b"\1" + sealed[16:]
    yield "sealed-key", sealed[:2] + bytes(6) + sealed[8:]
    yield "sealed-nothing", b"VS"
    yield "plain-datagram", encode_datagram(3, CLUSTER_ID, wire_samples.TYPICAL["HeartbeatReply"])


# --- client frames -----------------------------------------------------------------------

_PING: Final = encode_frame(client_messages.Ping(9))
_CLIENT_BODY: Final = _PING[12:]


def _good_client_frames() -> Iterator[tuple[str, bytes]]:
    for name, message in bodies.client_messages().items():
        yield name, encode_frame(message)
    typical = wire_samples.CLIENT_TYPICAL
    yield "talk", b"".join(encode_frame(typical[name]) for name in ("ClientHello", "Submit", "GetKeys", "Ping"))


def _bad_client_frames() -> Iterator[tuple[str, bytes]]:
    for count in (1, 4, 11, 12, len(_PING) - 1):
        yield f"first-{count}", _PING[:count]
    for length in (0, 4096, 4097, FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1):
        yield f"length-{length}", framed(_CLIENT_BODY, number=132, length=length)
    for number in (0, 1, 64, 127, 255):
        yield f"type-{number}", framed(_CLIENT_BODY, number=number)
    yield "version-2", framed(_CLIENT_BODY, number=132, version=2)
    yield "flags-1", framed(_CLIENT_BODY, number=132, flags=1)
    yield "trailing", framed(_CLIENT_BODY + b"\0", number=132)
    for name in ("GET / HTTP/1.1\r\n\r\n", "POST /v1/tx HTTP/1.1\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"):
        yield f"http-{name[:4].strip()}", name.encode()
    yield "tls", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"
    yield "of-a-node", encode_frame(frames.hello_of(3)) + _FRAME
    submit = _fields_of("Submit")
    for name, wrong in (
        ("first-zero", {"first": 0, "done": 0}),
        ("first-endless", {"first": 2**63 - 1}),
        ("done-ahead", {"done": 17}),
        ("names-missing", {"request_ids": ["a"]}),
        ("name-empty", {"request_ids": ["", "a"]}),
        ("timeout-endless", {"timeout_ms": 2**63 - 1}),
        ("nothing", {"payloads": []}),
        ("strange-rm", {"rm": "\x1b[2J\u202e" * 100}),
    ):
        yield f"submit-{name}", framed(_PACK({**submit, **wrong}), number=140)
    for name, wrong in (("session-empty", {"session": ""}), ("strange-cluster", {"cluster_id": "\x1b[2J" * 300})):
        yield f"hello-{name}", framed(_PACK({**_fields_of("ClientHello"), **wrong}), number=128)


def _fields_of(name: str) -> dict[str, Any]:
    fields: dict[str, Any] = msgspec.msgpack.decode(encode(wire_samples.CLIENT_TYPICAL[name]))
    return fields


# --- HTTP/2 frames -----------------------------------------------------------------------


def _calls() -> dict[str, tuple[bytes, bytes]]:
    """Return the header block and body of each kind of request."""
    message = with_prefix(in_memory_port.put().SerializeToString())
    watch = with_prefix(WatchRequest(create_request=WatchCreateRequest(key=b"k")).SerializeToString())
    return {
        "put": (http2.head(), message),
        "put-late": (http2.head(in_memory_port.DELETE, ("grpc-timeout", "5S")), message),
        "put-gzip": (http2.head(in_memory_port.PUT, ("grpc-encoding", "gzip")), b"\1" + message[1:]),
        "range": (http2.head(in_memory_port.RANGE), with_prefix(in_memory_port.read(100_000).SerializeToString())),
        "keepalive": (http2.head(in_memory_port.KEEP_ALIVE), watch * 3),
        "watch": (http2.head(in_memory_port.WATCH), watch),
        "snapshot": (http2.head(in_memory_port.SNAPSHOT), watch),
        "unknown": (http2.head("/x/y"), message),
        "json": (http2.head("/v3/kv/put", kind="application/json"), b'{"key":"aw==","lease":"5"}'),
        "json-stream": (http2.head("/v3/lease/keepalive", kind="application/json"), b'{"ID":"5"}{"ID":6}'),
    }


def _good_http2() -> Iterator[tuple[str, bytes]]:
    for name, (head, body) in _calls().items():
        yield name, frame(HEADERS, END_HEADERS, 1, head) + frame(DATA, END_STREAM, 1, body)
    head, body = _calls()["put"]
    yield (
        "indexed",
        b"".join(
            frame(HEADERS, END_HEADERS, stream, b"\x83\x86" + rest) + frame(DATA, END_STREAM, stream, body)
            for stream, rest in ((1, b"\x44\x04/a/b\x5f\x10application/grpc"), (3, b"\xbf\xbe"))
        ),
    )
    yield (
        "padded",
        frame(HEADERS, END_HEADERS | PADDED | HAS_PRIORITY, 1, b"\2" + bytes(5) + head + b"ab")
        + frame(DATA, END_STREAM | PADDED, 1, b"\1" + body + b"a"),
    )
    yield "continued", frame(HEADERS, END_STREAM, 1, head[:9]) + frame(CONTINUATION, END_HEADERS, 1, head[9:])
    yield "settings", settings({INITIAL_WINDOW_SIZE: 9}) + frame(PING, 0, 0, bytes(8)) + window_update(0, 9)


def _bad_http2() -> Iterator[tuple[str, bytes]]:
    head, body = _calls()["watch"]
    opening = frame(HEADERS, END_HEADERS, 1, head)
    yield "nothing", b""
    yield "cut", opening[:20]
    for kind in range(11):
        yield f"type-{kind}-stream-0", frame(kind, 0, 0, body)
        yield f"type-{kind}-stream-1", opening + frame(kind, 0, 1, bytes(4))
        yield f"type-{kind}-empty", opening + frame(kind, PADDED, 1)
    yield "too-long", b"\0\x40\1" + opening[3:]
    yield "window", opening + window_update(1, WINDOW_BYTES_MAX) + settings({INITIAL_WINDOW_SIZE: WINDOW_BYTES_MAX})
    for name, block in (("index", b"\xff\xff\xff"), ("size", b"\x3f\xff\xff\x7f"), ("cut", head[:-1]), ("none", b"")):
        yield f"block-{name}", frame(HEADERS, END_HEADERS, 1, block)


# --- the first bytes of a connection -------------------------------------------------------


def _client_hello(versions: bytes = b"\x03\x04", group: int = 29, ciphers: bytes = b"\x13\x01") -> bytes:
    """Return a TLS 1.3 ClientHello record with fixed random values."""
    share = b"\x09" * 32
    extensions = b"".join(
        number.to_bytes(2) + len(body).to_bytes(2) + body
        for number, body in (
            (10, b"\0\x02" + group.to_bytes(2)),  # groups
            (13, b"\0\x02\x04\x03"),  # signatures
            (16, b"\0\x03\x02h2"),  # protocols
            (43, bytes((len(versions),)) + versions),
            (51, (len(share) + 4).to_bytes(2) + group.to_bytes(2) + len(share).to_bytes(2) + share),
        )
    )
    suites = len(ciphers).to_bytes(2) + ciphers
    body = b"\x03\x03" + bytes(32) + b"\0" + suites + b"\x01\0" + len(extensions).to_bytes(2) + extensions
    return entrances.record(b"\x01" + len(body).to_bytes(3) + body)


def _good_entrances() -> Iterator[tuple[str, bytes]]:
    yield "tls13", _client_hello()
    yield "tls13-retry", _client_hello(group=23)
    yield "http", b"GET /v1/status HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer x\r\n\r\n"
    yield "http-post", b"POST /v1/tx HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}"
    head, body = _calls()["put"]
    yield "http2", http2.GREETING + frame(HEADERS, END_HEADERS, 1, head) + frame(DATA, END_STREAM, 1, body)
    yield "client", encode_frame(wire_samples.CLIENT_TYPICAL["ClientHello"]) + _PING


def _bad_entrances() -> Iterator[tuple[str, bytes]]:
    hello = _client_hello()
    yield "nothing", b""
    for count in (1, 5, 6, len(hello) - 1):
        yield f"first-{count}", hello[:count]
    yield "no-common-cipher", _client_hello(ciphers=b"\0\x2f")
    yield "alert", hello + entrances.record(b"\x02\x28", 21)
    yield "twice", hello * 2
    yield "data", hello + entrances.record(b"GET / HTTP/1.1\r\n\r\n", 23)
    yield "endless", b"\x16\x03\x01\xff\xff" + bytes(100)
    yield "empty", entrances.record(b"")
    yield "of-a-node", encode_frame(frames.hello_of(3))


# --- logins ------------------------------------------------------------------------------


def _basic(credentials: bytes) -> str:
    return f"Basic {base64.b64encode(credentials).decode()}"


def _login(user: str, until_s: int) -> str:
    """Return an Authorization value with a session token that is well-formed but has an invalid proof."""
    return f"Bearer {logins.forged_session(user, until_s)}"


def _good_logins() -> Iterator[tuple[str, bytes]]:
    """Yield well-formed requests with wrong or missing credentials."""
    yield "password", logins.request(_basic(b"eve:wrong"))
    yield "token", logins.request("Bearer wrong")
    yield "login", logins.request(_login("eve", 2**40))
    yield "nobody", b"GET / HTTP/1.1\r\nHost: node.example\r\n\r\n" * 2


def _bad_logins() -> Iterator[tuple[str, bytes]]:
    for name, login in (
        ("nothing", ""),
        ("scheme", "Digest eve"),
        ("no-password", _basic(b"eve")),
        ("not-utf8", _basic(b"eve:\xff")),
        ("not-base64", "Basic eve:wrong"),
        ("login-cut", _login("eve", 2**40)[:-9]),
        ("login-late", _login("eve", 0)),
        ("login-endless", _login("eve" * 200, 2**40)),
        ("login-of-nobody", _login("", -1)),
        ("control", "Bearer \x1b[2J\u202e"),
    ):
        yield name, logins.request(login)
    yield "host", logins.request("Bearer x").replace(b"node.", b"\x1b[2J")
    yield "twice", logins.request("Bearer x", "Authorization: Bearer y")
    yield "origin", logins.request("Bearer x", "Origin: https://[").replace(b"GET", b"PUT")
    yield "length", logins.request("Bearer x", f"Content-Length: {2**64}")
    yield "chunked", logins.request("Bearer x", "Transfer-Encoding: chunked") + b"fffffffff\r\n"
    yield "path", b"GET /%ff HTTP/1.0\r\n\r\n"


# --- joins -------------------------------------------------------------------------------


def _good_joins() -> Iterator[tuple[str, bytes]]:
    yield "invited", joins.body()
    yield "ipv6", joins.body(peer="[fe80::1%eth0]:8410")
    yield "name", joins.body(peer="node_9.example.:8410")
    yield "unknown", joins.body(secret=base64.b64encode(bytes(16)).decode())
    yield "token", joins.TOKEN.encode().encode()


def _bad_joins() -> Iterator[tuple[str, bytes]]:
    for name, fields in (
        ("secret-short", {"secret": "AAAA"}),
        ("secret-number", {"secret": 5}),
        ("csr-empty", {"csr": ""}),
        ("csr-surrogate", {"csr": "\ud800"}),
        ("peer-wildcard", {"peer": "0.0.0.0:8410"}),
        ("peer-control", {"peer": "\x1b[2J\u202e:1"}),
        ("identity", {"node_id": 1}),
    ):
        yield name, joins.body(**fields)
    yield "nothing", b""
    yield "deep", b"[" * 2000
    yield "not-utf8", b'{"peer": "\xff"}'
    yield "token-cut", joins.TOKEN.encode().encode()[:-5]


# --- datagrams ---------------------------------------------------------------------------


def _good_datagrams() -> Iterator[tuple[str, bytes]]:
    for name, message in bodies.messages().items():
        if type(message) in DATAGRAM_TYPES:
            if databases := getattr(message, "databases", ()):  # a sender adds only as many results as fit
                message = msgspec.structs.replace(message, databases=databases[:1], plain=msgspec.UNSET)
            yield name, encode_datagram(1, CLUSTER_ID, message)


def _bad_datagrams() -> Iterator[tuple[str, bytes]]:
    reply = wire_samples.TYPICAL["HeartbeatReply"]
    good = encode_datagram(3, CLUSTER_ID, reply)
    body = good[18:]
    yield "nothing", b""
    for count in (1, 6, 10, 17, 18, len(good) - 1):
        yield f"first-{count}", good[:count]
    yield "trailing", good + b"\0"
    yield "body-cut", enveloped(body[:-1])
    yield "body-trailing", enveloped(body + b"\0")
    yield "other-cluster", enveloped(body, cluster_id="x")
    yield "no-cluster", good[:10] + bytes(8) + good[18:]
    for version in (0, 2, 255):
        yield f"version-{version}", enveloped(body, version=version)
    yield "magic", enveloped(body, magic=b"vb")
    yield "sealed", b"VS" + good * 2
    for number in (0, 1, 10, 255):
        yield f"type-{number}", enveloped(body, number=number)
    for sender in (0, 2, 4, 65535):
        yield f"sender-{sender}", enveloped(body, sender=sender)
    yield "checksum-zero", good[:6] + bytes(4) + good[10:]
    yield "longest", enveloped(body.ljust(DATAGRAM_BYTES_MAX - 18, b"\0"))
    yield "too-long", enveloped(body.ljust(DATAGRAM_BYTES_MAX - 17, b"\0"))
    for name, bad in _bad_bodies():
        yield f"body-{name}", enveloped(bad[:1300])


# --- configuration -----------------------------------------------------------------------


def _good_files() -> Iterator[tuple[str, bytes]]:
    yield "least.yaml", LEAST.encode()
    yield "full.yaml", FULL.encode()
    yield "windows.yaml", b"\xef\xbb\xbf" + LEAST.replace("\n", "\r\n").encode()


def _bad_files() -> Iterator[tuple[str, bytes]]:
    for name, (text, _, _) in REFUSED.items():
        yield f"{re.sub(r'[^a-zA-Z0-9]+', '-', name)}.yaml", text.encode()
    yield "utf16.yaml", LEAST.encode("utf-16")
    yield "latin1.yaml", "# K\xf6ln".encode("latin-1")
    for name, text in (("maps", "{a: " * 900), ("items", "- " * 900), ("keys", "? " * 900), ("quotes", "'" * 999)):
        yield f"deep-{name}.yaml", text.encode()


_MAKERS: Final = {
    "frames": (_good_frames, _bad_frames),
    "strangers": (_good_strangers, _bad_strangers),
    "client_frames": (_good_client_frames, _bad_client_frames),
    "http2": (_good_http2, _bad_http2),
    "entrances": (_good_entrances, _bad_entrances),
    "logins": (_good_logins, _bad_logins),
    "joins": (_good_joins, _bad_joins),
    "datagrams": (_good_datagrams, _bad_datagrams),
    "config": (_good_files, _bad_files),
    "etcd_snapshots": (etcd_snapshots.good, etcd_snapshots.bad),
}
