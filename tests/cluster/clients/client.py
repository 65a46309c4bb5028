"""Write and watch with a stock etcd client, until killed. ``scripts/get-tools clients`` installs the libraries.

Usage: client.py KIND ENDPOINT[,ENDPOINT...] [CA CERT KEY]

The client puts a key again and again, without a deadline, and watches the key ``tick``. Each line of the output is a
JSON object with one field:

- ``put``: the member that has answered a put, or 0 if the library does not tell;
- ``error``: why a put has failed;
- ``event``: the value of ``tick``;
- ``resumed``: why the watch has ended. It is then resumed after its last event.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

PAUSE_S = 0.1
KIND, ENDPOINTS, FILES = sys.argv[1], sys.argv[2].split(","), sys.argv[3:]
HOST, PORT = ENDPOINTS[0].split(":")

#: A function that puts a key, and one that yields the revision and value of each event from a revision on (0 for now).
Calls = tuple[Callable[[], int], Callable[[int], Iterator[tuple[int, bytes]]]]


def report(**fields: object) -> None:
    os.write(1, json.dumps(fields).encode() + b"\n")


def credentials() -> Any:
    import grpc

    ca, cert, key = (Path(each).read_bytes() for each in FILES)
    return grpc.ssl_channel_credentials(ca, key, cert)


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
    tls = [f"--{flag}={path}" for flag, path in zip(("cacert", "cert", "key"), FILES, strict=True)]
    patience = ["--dial-timeout=2m", "--command-timeout=2m"]
    command = ["etcdctl", f"--endpoints={','.join(ENDPOINTS)}", *patience, *tls]

    def put() -> int:
        time.sleep(2 * PAUSE_S)  # starting a process is expensive
        output = subprocess.check_output([*command, "put", KIND, "v", "--write-out=json"])
        return json.loads(output)["header"]["member_id"]

    def watch(revision: int) -> Iterator[tuple[int, bytes]]:
        process = subprocess.Popen([*command, "watch", "tick"], stdout=subprocess.PIPE)
        yield from ((0, line) for line in process.stdout if line.strip().isdigit())
        report(error="etcdctl watch has exited")

    return put, watch


def grpcio(policy: str) -> Calls:
    import grpc
    from aetcd import rpc

    options = [("grpc.lb_policy_name", policy), ("grpc.default_authority", HOST)]
    channel = grpc.secure_channel(f"ipv4:{','.join(ENDPOINTS)}", credentials(), options)
    kv = rpc.KVStub(channel)

    def watch(revision: int) -> Iterator[tuple[int, bytes]]:
        request = rpc.WatchRequest(create_request={"key": b"tick", "start_revision": revision})
        for response in rpc.WatchStub(channel).Watch(iter([request])):
            yield from ((event.kv.mod_revision, event.kv.value) for event in response.events)

    return lambda: kv.Put(rpc.PutRequest(key=KIND.encode(), value=b"v")).header.member_id, watch


def python_etcd3() -> Calls:
    os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"  # its generated code is too old for the default
    import etcd3

    connect = partial(etcd3.client, HOST, PORT, ca_cert=FILES[0], cert_cert=FILES[1], cert_key=FILES[2])
    client = connect()

    def watch(revision: int) -> Iterator[tuple[int, bytes]]:
        events, _ = connect().watch("tick", start_revision=revision)  # the old stream could consume the request
        return ((event.mod_revision, event.value) for event in events)

    return lambda: client.put(KIND, "v").header.member_id, watch


def aetcd() -> Calls:
    """Use aetcd, which has no TLS."""
    import aetcd

    run, iterate = event_loop()
    client = aetcd.Client(HOST, int(PORT))
    run(client.connect)

    def watch(revision: int) -> Iterator[tuple[int, bytes]]:
        events = run(lambda: aetcd.Client(HOST, int(PORT)).watch(b"tick", start_revision=revision))
        return ((event.kv.mod_revision, event.kv.value) for event in iterate(aiter(events)))

    return lambda: run(lambda: client.put(KIND.encode(), b"v")).header.member_id, watch


def etcd3gw() -> Calls:
    from etcd3gw.client import Etcd3Client

    client = Etcd3Client(HOST, int(PORT), "https", FILES[0], cert_cert=FILES[1], cert_key=FILES[2], api_path="/v3/")
    client.session.trust_env = False

    def put() -> int:
        return int(client.post(client.get_url("/kv/put"), json={"key": "aw==", "value": "dg=="})["header"]["member_id"])

    def watch(revision: int) -> Iterator[tuple[int, bytes]]:
        events, _ = client.watch("tick", start_revision=revision)
        return ((int(event["kv"]["mod_revision"]), event["kv"]["value"]) for event in events)

    return put, watch


def rust() -> Calls:
    """Use Rust's etcd-client through its Python binding, which has neither TLS nor a start revision for watches."""
    import etcd_client

    run, iterate = event_loop()
    client = run(lambda: etcd_client.Client([f"http://{each}" for each in ENDPOINTS]).connect().__aenter__())

    def put() -> int:
        run(lambda: client.put(KIND.encode(), b"v"))
        return 0

    return put, lambda revision: ((0, bytes(event.value)) for event in iterate(aiter(client.watch(b"tick"))))


def follow(watch: Callable[[int], Iterator[tuple[int, bytes]]]) -> None:
    start = 0
    while True:
        try:
            for revision, value in watch(start):
                start = revision + 1
                report(event=int(value))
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
    threading.Thread(target=follow, args=(watch,), daemon=True).start()
    while True:
        try:
            report(put=put())
        except Exception as error:  # noqa: BLE001
            report(error=repr(error))
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
