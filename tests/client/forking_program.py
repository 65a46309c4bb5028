"""A script that forks while it has a client: forking_program.py blocking|twisted|daemon ENDPOINT...

Each process prints one line: its name, its session, the node in use and the number of successful puts.
"""

import multiprocessing
import os
import sys
import threading
from typing import Any

from txvbcast.client import blocking, connect

KEYS = 40


def report(name: str, session: str, node_id: int, oks: list[bool]) -> None:
    """Print a process's result line with a single write."""
    os.write(1, f"{name} {session} {node_id} {sum(oks)}\n".encode())


def put_all(client: Any, name: str) -> None:
    """Put this process's keys, and print its result line."""
    oks = [client.put(f"{name}/{k}", name).ok for k in range(KEYS)]
    report(name, client.session, client.node_id, oks)


def with_blocking(endpoints: list[str]) -> None:
    """Fork several children while one thread of the parent writes and another waits for events."""
    client = blocking.connect(*endpoints)
    parent = threading.Thread(target=put_all, args=(client, "parent"))
    events = client.events()
    listening = threading.Thread(target=events.wait)
    listening.start()
    parent.start()
    children = [
        multiprocessing.get_context("fork").Process(target=put_all, args=(client, f"child{k}")) for k in range(3)
    ]
    for child in children:
        child.start()
    for child in children:
        child.join()
    parent.join()
    put_all(client, "afterwards")
    client.close()
    listening.join()


async def with_twisted(reactor: Any, *endpoints: str) -> None:
    """Fork inside the running reactor, and keep using the client in both processes."""
    client = await connect(*endpoints)
    await client.put("before", b"")
    in_progress = client.submit_many("kv", [b""] * 100)
    name = "parent" if os.fork() else "child"
    oks = [(await client.put(f"{name}/{k}", name)).ok for k in range(KEYS)]
    report(name, client.session, client.node_id, oks)
    if name == "child":
        os._exit(0)
    assert (await in_progress).committed == 100
    os.wait()
    put = await client.put("afterwards", b"")
    report("afterwards", client.session, client.node_id, [put.ok])
    await client.close()


def as_daemon(reactor: Any, *endpoints: str) -> Any:
    """Start connecting, then daemonize before the reactor runs."""
    connecting = connect(*endpoints)
    if os.fork():
        os.wait()
        os._exit(0)

    async def use_client() -> None:
        client = await connecting
        report("daemon", client.session, client.node_id, [(await client.put("daemon", b"")).ok])
        await client.close()

    return use_client()


if __name__ == "__main__":
    kind, *addresses = sys.argv[1:]
    if kind == "blocking":
        with_blocking(addresses)
    else:
        from twisted.internet.task import react

        react(with_twisted if kind == "twisted" else as_daemon, addresses)
