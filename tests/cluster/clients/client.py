"""Write and watch with a stock etcd client, until killed. ``scripts/get-tools clients`` installs the libraries.

Usage: client.py KIND PREFIX ENDPOINT[,ENDPOINT...] [CA CERT KEY]

If PREFIX is empty, the client puts a key again and again, without a deadline, and watches the key ``tick``. Otherwise
it only watches the prefix. Each line of the output is a JSON object with one field:

- ``put``: the member that has answered a put, or 0 if the library does not tell;
- ``error``: why a put has failed, or why the watch has failed and cannot be resumed;
- ``event``: the value of ``tick``;
- ``change``: an event under the prefix, as its type (``PUT`` or ``DELETE``), key and value;
- ``resumed``: why the watch has ended. It is then resumed after its last event.
"""

import asyncio
import base64
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

PAUSE_S = 0.1
KIND, PREFIX, ENDPOINTS, FILES = sys.argv[1], sys.argv[2].encode(), sys.argv[3].split(","), sys.argv[4:]
WATCHED = PREFIX or b"tick"
HOST, PORT = ENDPOINTS[0].split(":")
OUTPUT_LOCK = threading.Lock()


class Event(NamedTuple):
    """A watch event. Its revision is 0 if the library does not report it."""

    revision: int
    is_delete: bool
    key: bytes
    value: bytes


#: A function that puts a key, and one that yields the events from a revision on (0 for now).
Calls = tuple[Callable[[], int], Callable[[int], Iterator[Event]]]


def report(**fields: object) -> None:
    with OUTPUT_LOCK:  # a long line takes several writes
        print(json.dumps(fields), flush=True)  # noqa: T201


def credentials() -> Any:
    import grpc

    ca, cert, key = (Path(each).read_bytes() for each in FILES)
    return grpc.ssl_channel_credentials(ca, key, cert)


def tls_arguments() -> dict[str, str]:
    """Return the keyword arguments with which python-etcd3 and etcd3gw take the credentials."""
    return dict(zip(("ca_cert", "cert_cert", "cert_key"), FILES, strict=bool(FILES)))


def event_loop() -> tuple[Callable[[Callable[[], Awaitable[Any]]], Any], Callable[[AsyncIterator[Any]], Iterator[Any]]]:
    """Run an event loop in a thread. Return blocking functions that await a call on it, and iterate on it."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def run(call: Callable[[], Awaitable[Any]]) -> Any:
        async def wait() -> Any:
            return await call()

        return asyncio.run_coroutine_threadsafe(wait(), loop).result()

    def iterate(items: AsyncIterator[Any]) -> Iterator[Any]:
        while True:
            yield run(items.__anext__)

    return run, iterate


def etcdctl() -> Calls:
    tls = [f"--{flag}={path}" for flag, path in zip(("cacert", "cert", "key"), FILES, strict=bool(FILES))]
    patience = ["--dial-timeout=2m", "--command-timeout=2m"]
    command = ["etcdctl", f"--endpoints={','.join(ENDPOINTS)}", *patience, *tls]

    def put() -> int:
        time.sleep(2 * PAUSE_S)  # starting a process is expensive
        output = subprocess.check_output([*command, "put", KIND, "v", "--write-out=json"])
        return json.loads(output)["header"]["member_id"]

    def watch(revision: int) -> Iterator[Event]:
        options = ["--write-out=json", f"--prefix={bool(PREFIX)}"]
        process = subprocess.Popen([*command, "watch", WATCHED, *options], stdout=subprocess.PIPE)
        for line in process.stdout:
            for event in json.loads(line)["Events"] or ():
                key, value = (base64.b64decode(event["kv"].get(field, "")) for field in ("key", "value"))
                yield Event(0, event.get("type") == 1, key, value)
        report(error="etcdctl watch has exited")

    return put, watch


def grpcio(policy: str) -> Calls:
    import grpc
    from aetcd import rpc, utils

    options = [("grpc.lb_policy_name", policy), ("grpc.default_authority", HOST)]
    target = f"ipv4:{','.join(ENDPOINTS)}"
    channel = grpc.secure_channel(target, credentials(), options) if FILES else grpc.insecure_channel(target, options)
    kv = rpc.KVStub(channel)

    def watch(revision: int) -> Iterator[Event]:
        range_end = utils.prefix_range_end(PREFIX) if PREFIX else b""
        request = rpc.WatchRequest(create_request={"key": WATCHED, "range_end": range_end, "start_revision": revision})
        for response in rpc.WatchStub(channel).Watch(iter([request])):
            for event in response.events:
                yield Event(event.kv.mod_revision, event.type == event.DELETE, event.kv.key, event.kv.value)

    return lambda: kv.Put(rpc.PutRequest(key=KIND.encode(), value=b"v")).header.member_id, watch


def python_etcd3() -> Calls:
    os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"  # its generated code is too old for the default
    import etcd3

    connect = partial(etcd3.client, HOST, PORT, **tls_arguments())
    client = connect()

    def watch(revision: int) -> Iterator[Event]:
        watcher = connect()  # the old stream could consume the request
        events, _ = (watcher.watch_prefix if PREFIX else watcher.watch)(WATCHED, start_revision=revision)
        for event in events:
            yield Event(event.mod_revision, isinstance(event, etcd3.events.DeleteEvent), event.key, event.value)

    return lambda: client.put(KIND, "v").header.member_id, watch


def aetcd() -> Calls:
    """Use aetcd, which has no TLS."""
    import aetcd

    run, iterate = event_loop()
    client = aetcd.Client(HOST, int(PORT))
    run(client.connect)

    def watch(revision: int) -> Iterator[Event]:
        start = aetcd.Client.watch_prefix if PREFIX else aetcd.Client.watch
        events = run(lambda: start(aetcd.Client(HOST, int(PORT)), WATCHED, start_revision=revision))
        for event in iterate(aiter(events)):
            yield Event(event.kv.mod_revision, event.kind == aetcd.EventKind.DELETE, event.kv.key, event.kv.value)

    return lambda: run(lambda: client.put(KIND.encode(), b"v")).header.member_id, watch


def etcd3gw() -> Calls:
    from etcd3gw import watch as watch_module
    from etcd3gw.client import Etcd3Client

    client = Etcd3Client(HOST, int(PORT), "https" if FILES else "http", api_path="/v3/", **tls_arguments())
    client.session.trust_env = False
    read_stream = watch_module._watch

    def read_stream_and_report(*arguments: Any) -> None:
        """Report the failure of the library's reader thread. The library discards it, and its watch blocks forever."""
        try:
            read_stream(*arguments)
        except Exception as error:  # noqa: BLE001
            report(error=f"the watch has failed silently: {error!r}")

    watch_module._watch = read_stream_and_report

    def put() -> int:
        return int(client.post(client.get_url("/kv/put"), json={"key": "aw==", "value": "dg=="})["header"]["member_id"])

    def watch(revision: int) -> Iterator[Event]:
        events, _ = (client.watch_prefix if PREFIX else client.watch)(WATCHED, start_revision=revision)
        for event in events:
            kv = event["kv"]
            yield Event(int(kv["mod_revision"]), event.get("type") == "DELETE", kv["key"], kv.get("value", b""))

    return put, watch


def rust() -> Calls:
    """Use Rust's etcd-client through its Python binding, which has neither TLS nor a start revision for watches."""
    import etcd_client

    run, iterate = event_loop()
    client = run(lambda: etcd_client.Client([f"http://{each}" for each in ENDPOINTS]).connect().__aenter__())

    def put() -> int:
        run(lambda: client.put(KIND.encode(), b"v"))
        return 0

    def watch(revision: int) -> Iterator[Event]:
        for event in iterate(aiter((client.watch_prefix if PREFIX else client.watch)(WATCHED))):
            yield Event(0, event.event == etcd_client.WatchEventType.DELETE, bytes(event.key), bytes(event.value))

    return put, watch


def follow(watch: Callable[[int], Iterator[Event]]) -> None:
    start = 0
    while True:
        try:
            for event in watch(start):
                start = event.revision + 1
                if PREFIX:
                    report(change=["DELETE" if event.is_delete else "PUT", event.key.decode(), event.value.decode()])
                else:
                    report(event=int(event.value))
            report(resumed="end of the stream")
        except Exception as error:  # noqa: BLE001
            report(resumed=repr(error))
        time.sleep(PAUSE_S)


def main() -> None:
    put, watch = {
        "etcdctl": etcdctl,
        "grpcio-round_robin": lambda: grpcio("round_robin"),
        "grpcio-pick_first": lambda: grpcio("pick_first"),
        "python-etcd3": python_etcd3,
        "aetcd": aetcd,
        "etcd3gw": etcd3gw,
        "rust": rust,
    }[KIND]()
    if PREFIX:
        follow(watch)
        return
    threading.Thread(target=follow, args=(watch,), daemon=True).start()
    while True:
        try:
            report(put=put())
        except Exception as error:  # noqa: BLE001
            report(error=repr(error))
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
